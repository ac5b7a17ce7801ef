"""A pool of workers with a live view: jobs from a queue, progress as it is made, results that stay.

Jobs are items of the queue with the pool's name (:mod:`recipes.jobs.queue.queue`). A job for a certain worker goes into
its inbox, the queue ``<pool>@<worker>``, which that worker looks into as well. Further keys:

- ``work/<pool>/workers/<worker>``: a worker that is there, leased, with what it says about itself;
- ``work/<pool>/progress/<job>``: how far a job is, JSON with the claim's fencing token, leased by the worker's session;
  written under the claim's guard, so a manager sees only what the worker that has the job reports;
- ``work.results/<pool>/<job>``: the result, written in the txn that takes the job out of the queue, so once.

When a worker dies, its job is free for others. Its inbox waits for its return, or for :meth:`Work.reassign`.
"""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Self

from recipes._base.arguments import TimeLimit, duration, in_seconds, number, plain_name, unique_owner, whole_number
from recipes._base.callables import Handler
from recipes._base.lifecycle import Openable
from recipes._base.serialization import Storable, to_value
from recipes._core.deletion import delete_unless_in_use
from recipes._core.handler_runner import Stoppable
from recipes._core.wait_until import wait_until
from recipes.client.cancellation import closing, opening
from recipes.client.client import Client
from recipes.client.forking import Origin
from recipes.client.idempotent_writes import shielded
from recipes.client.retry import Retry
from recipes.client.session import check_ttl
from recipes.client.txn import Delete, Operation, Put
from recipes.client.types import KeyValue
from recipes.errors import AcquireTimeoutError, ClientError, SessionLostError
from recipes.jobs.queue.consumer import Consumer, Setbacks, give_back
from recipes.jobs.queue.job import Job
from recipes.jobs.queue.queue import RETRY_DELAY_SECONDS, Queue
from recipes.jobs.queue.worker_loop import Slots
from recipes.jobs.work.keys import POOLS, PROGRESS, WORKERS, inboxes_range, results_prefix
from recipes.jobs.work.results import AwaitedResult, inbox_with
from recipes.primitives.cache import Cache, CacheView
from recipes.primitives.group import MemberFormat, Membership

logger = logging.getLogger("recipes.work")

SHARED_RESULT_BYTES_MAX = 16 * 1024
"""A larger result is written by a request of its own: many of them would make a request too large."""


@dataclass(frozen=True, slots=True)
class Progress:
    """How far a job is.

    Attributes:
        job: The job's id.
        worker: Who has it.
        done: The part that is done, from 0 to 1.
        note: What the worker says about it.
        fencing_token: That of the worker's claim.
    """

    job: str
    worker: str
    done: float
    note: str
    fencing_token: int


class WorkJob(Job):
    """A :class:`~recipes.jobs.queue.job.Job` with progress and a result, as a :class:`Worker` has it."""

    _pool = ""
    _worker = ""
    _result: bytes = b""

    def _begin(self, pool: str, worker: str) -> None:
        self._pool, self._worker = pool, worker

    async def report(self, done: float, note: str = "", *, timeout: float | timedelta | None = None) -> None:
        """Report how far the job is.

        Args:
            done: The part that is done, from 0 to 1.
            note: For people who look.
            timeout: Deadline in seconds.

        Raises:
            SessionLostError: the job was lost.
        """
        number("done", done, zero=True, most=1)
        self.check()
        record = {"worker": self._worker, "done": done, "note": note, "token": self.fencing_token}
        put = Put(self._progress_key, json.dumps(record), lease=self.session)
        if not await self._client.txn(when=[self.guard()], then=[put], timeout=timeout):
            raise self.lost_error()

    def set_result(self, result: Storable) -> None:
        """Set the result, which is stored when the job is done; a model, a dataclass, a dict or a list as JSON."""
        self._result = to_value(result)

    @property
    def _progress_key(self) -> str:
        return f"{POOLS}{self._pool}{PROGRESS}{self.id}"

    def _ending(self) -> Sequence[Operation]:
        return [Delete(self._progress_key)] if self._pool else []

    def _outcome(self) -> Sequence[Put]:
        return [Put(results_prefix(self._pool) + self.id, self._result)]

    def _is_light(self) -> bool:
        return len(self._result) <= SHARED_RESULT_BYTES_MAX


class Work:
    """A pool of workers, for those who give jobs and oversee them.

    Args:
        client: The client; pools are below its namespace.
        name: The pool's name, without slashes and ``@``.
        max_tries: How often a job is begun before it becomes a dead letter of :attr:`queue`.
        retry_delay: Seconds before a job is begun again after its first failure; see
            :class:`~recipes.jobs.queue.queue.Queue`.
        keep: Seconds that results and dead letters are kept, at least; for ever when None.
        max_items: The most unfinished jobs in the pool's queue, and in each worker's inbox; no limit by default.

    Attributes:
        queue: The pool's queue.

    ::

        work = Work(kv, "thumbnails")
        job_id = await work.submit("cat.png")

        async with work.worker("ada") as jobs:         # in another process
            async for job in jobs:
                async with job:
                    await job.report(0.5, "resizing")
                    job.set_result("cat-small.png")

        print(await work.result(job_id))               # b"cat-small.png"
    """

    def __init__(
        self,
        client: Client,
        name: str,
        *,
        max_tries: int = 5,
        retry_delay: float | timedelta = RETRY_DELAY_SECONDS,
        keep: float | timedelta | None = None,
        max_items: int | None = None,
    ) -> None:
        self.name = _name("pool", name)
        self.queue = Queue(client, name, max_tries=max_tries, retry_delay=retry_delay, keep=keep, max_items=max_items)
        self._client = client
        self._max_tries = max_tries
        self._retry_delay = retry_delay
        self._keep = keep
        self._max_items = max_items
        self._runs = Stoppable()

    async def submit(
        self,
        value: Storable,
        *,
        worker: str | None = None,
        priority: int = 100,
        id: str | None = None,
        timeout: float | timedelta | None = None,
    ) -> str:
        """Give a job; return its id.

        Args:
            value: What is to be done; a pydantic model, a dataclass, a dict or a list as JSON.
            worker: Who is to do it; whoever is free when None.
            priority: 0 to 999; smaller ones go first.
            id: The id of an ``OutcomeUnknownError``, to repeat that call with the same ``worker``: the job is given
                only if it was not given then. Or a name of your own, without slashes: the job is given unless one with
                this id waits, is under way, has a result or is a dead letter.
            timeout: Seconds to try; the client's default when None.

        Raises:
            QueueFullError: the queue or the inbox has reached ``max_items``.
            OutcomeUnknownError: the job may or may not have been given. Its ``id`` repeats the call safely.
        """
        queue = self.queue if worker is None else self._inbox(worker)
        (job_id,) = await queue._put([value], priority, 0, id, timeout, self._result_key)
        return job_id

    async def result(self, job_id: str, *, timeout: float | timedelta | None = None) -> bytes:
        """Wait until a job is done, and return its result.

        A name of your own that the pool does not know is waited for: the job may be given yet.

        Raises:
            JobFailedError: the job has failed for good; ``error`` says how.
            NoResultError: the result has expired or was forgotten, or the job was cancelled.
            TimeoutError: the job was not done in time; it may be waiting or under way.
        """
        awaited = AwaitedResult(
            self.queue._store, lambda worker: self._inbox(worker)._store, job_id, self._result_key(job_id)
        )
        what = f"job {job_id} is not done"
        item = await wait_until(
            self._client, awaited.look, puts=True, deletes=True, timeout=in_seconds(timeout), what=what
        )
        return item.value

    async def cancel(self, job_id: str, *, timeout: float | timedelta | None = None) -> bool:
        """Take back a job that waits, in an inbox too, as ``Queue.cancel`` does; return whether there was one."""
        worker = await inbox_with(self.queue._store, plain_name("job", job_id), timeout=in_seconds(timeout))
        if worker is not None and await self._inbox(worker).cancel(job_id, timeout=timeout):
            return True
        return await self.queue.cancel(job_id, timeout=timeout)

    async def forget(self, job_id: str, *, timeout: float | timedelta | None = None) -> None:
        """Delete a result."""
        await self._client.delete(self._result_key(job_id), timeout=timeout)

    async def reassign(self, worker: str, *, timeout: float | timedelta | None = None) -> int:
        """Give what waits in a worker's inbox to the others; return how many jobs that were."""
        return await self._inbox(worker).hand_over(self.queue, timeout=timeout)

    async def delete(self, *, force: bool = False, timeout: float | timedelta | None = None) -> int:
        """Delete the pool with all jobs, inboxes, dead letters and results; return the number of keys removed.

        Args:
            force: Delete it even if workers are running. They keep running, but lose their current jobs.
            timeout: Deadline in seconds; defaults to the client's.

        Raises:
            InUseError: workers are running; nothing was deleted.
        """
        # Not all of "work/<name>/": a lock or other data of the application may have that name.
        store, workers, progress = self.queue._store, f"{POOLS}{self.name}{WORKERS}", f"{POOLS}{self.name}{PROGRESS}"
        prefixes = (store.base, inboxes_range(self.name)[0], workers, progress, self._result_key(""))
        return await delete_unless_in_use(
            self._client,
            f"pool {self.name!r}",
            [Delete(prefix, prefix=True) for prefix in prefixes],
            in_use=(*store.in_use, workers),
            force=force,
            timeout=timeout,
        )

    def worker(self, name: str | None = None, *, data: str = "", ttl: int | timedelta = 10) -> Worker:
        """Return a worker: ``async with`` it, then iterate over its jobs.

        Args:
            name: Its name, unique in the pool; host, process id and something random by default.
            data: What it says about itself.
            ttl: Seconds after which others get the worker's jobs when this process dies.
        """
        name = unique_owner() if name is None else _name("worker", name)
        return Worker(self._client, self.queue, self._inbox(name), name, data, ttl)

    async def run(
        self,
        handler: Callable[[WorkJob], Awaitable[None] | None],
        *,
        name: str | None = None,
        data: str = "",
        concurrency: int = 1,
        retry_delay: float | timedelta | None = None,
        ttl: int | timedelta = 10,
        drain: float | timedelta = 30.0,
        timeout: float | timedelta | None = None,
    ) -> None:
        """Be a worker, and run ``handler(job)`` as a task for each job, as ``Queue.run`` does.

        Args:
            handler: Does one job, which is done when it returns.
            name: The worker's name, as for :meth:`worker`; likewise ``data`` and ``ttl``.
            concurrency: How many jobs are done at a time.
            retry_delay: As for the pool, which says it when None.
            drain: Seconds that handlers are given to end by themselves when it is stopped.
            timeout: Seconds that a handler may take. After that the try has failed and the handler is cancelled; one
                on a thread is left behind, and can no longer settle its job. No limit when None.

        Raises:
            ClientError: the servers refused for good, for lack of permission say.
        """
        checked = Handler(handler, timeout)
        whole_number("concurrency", concurrency)
        drain_seconds = duration("drain", drain, zero=True)
        work = self
        if retry_delay is not None:
            work = Work(self._client, self.name, max_tries=self._max_tries, retry_delay=retry_delay, keep=self._keep)

        async def loop() -> None:
            worker = await work._join(unique_owner() if name is None else name, data, ttl)
            try:
                await Slots([worker._inbox, worker._shared], checked, concurrency, worker._announce).run(drain_seconds)
            finally:
                await worker.close()

        await self._runs.run(loop())

    async def _join(self, name: str, data: str, ttl: int | timedelta) -> Worker:
        """Return an open worker, however long the servers are away."""
        retry = Retry(logger, f"worker {name!r}", level=logging.WARNING)
        return await retry.call(lambda: self.worker(name, data=data, ttl=ttl).open())

    def stop(self) -> None:
        """End every :meth:`run` of this object: it takes no more jobs, waits for those under way, and returns.

        May be called by a signal's handler. If nothing runs, the next :meth:`run` returns at once.
        """
        self._runs.stop()

    def view(self) -> WorkView:
        """Return a live view of workers and jobs under way: ``async with`` it."""
        return WorkView(self._client, self.name)

    def _inbox(self, worker: str) -> Queue:
        name = f"{self.name}@{_name('worker', worker)}"
        return Queue(
            self._client,
            name,
            max_tries=self._max_tries,
            retry_delay=self._retry_delay,
            keep=self._keep,
            max_items=self._max_items,
        )

    def _result_key(self, job_id: str) -> str:
        return f"{results_prefix(self.name)}{job_id}"

    def __repr__(self) -> str:
        return f"Work({self.name!r})"


class Worker(Openable):
    """Takes jobs from the pool and from its inbox, which goes first; made by ``Work.worker``.

    An exception in the body of a loop over it ends the loop, as anywhere; ``Work.run`` is the loop that goes on.

    Attributes:
        name: The worker's name.
    """

    def __init__(self, client: Client, pool: Queue, inbox: Queue, name: str, data: str, ttl: int | timedelta) -> None:
        self.name = name
        self._pool = pool.name
        self._client = client
        self._origin: Origin | None = None
        self._membership = Membership(client, pool.name, name, data, check_ttl(ttl), _format())
        self._inbox = Consumer(inbox, client, ttl=ttl, owner=name, kind=WorkJob)
        self._shared = Consumer(pool, client, ttl=ttl, owner=name, kind=WorkJob)
        self._closed = False

    async def next(self, *, timeout: float | timedelta | None = None) -> WorkJob:
        """Wait for the next job.

        Args:
            timeout: Seconds to wait; for ever when None.

        Raises:
            AcquireTimeoutError: there was none in time. Nothing is left behind.
            StopAsyncIteration: the worker was closed.
        """
        async with TimeLimit(
            timeout, lambda time: f"worker {self.name!r} had nothing to do in {time}", AcquireTimeoutError
        ):
            return await self.__anext__()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> WorkJob:
        if self._origin is not None:
            self._origin.check(f"worker {self.name!r}")
        return await opening(self._client, self._next(), lambda job: give_back([job]))

    async def _next(self) -> WorkJob:
        setbacks = Setbacks(self._shared)
        while True:
            try:
                job = await self._claim()
                await self._announce(job)
                return job
            except (SessionLostError, ClientError) as error:
                await setbacks.wait_out(error)
            except RuntimeError:
                if self._closed:
                    raise StopAsyncIteration from None
                raise

    async def _announce(self, job: WorkJob) -> None:
        """Show in the pool's view that this worker has a job; give the job back if that fails."""
        job._begin(self._pool, self.name)
        try:
            await job.report(0)
        except BaseException:
            await closing(self._client, give_back([job]))
            raise

    async def _claim(self) -> WorkJob:
        """Claim from whichever queue has something first; the inbox wins."""
        job = await self._inbox.try_claim() or await self._shared.try_claim()
        if job is None:
            loop = asyncio.get_running_loop()
            claims = [loop.create_task(self._inbox.claim()), loop.create_task(self._shared.claim())]
            try:
                await asyncio.wait(claims, return_when=asyncio.FIRST_COMPLETED)
            except BaseException:
                await shielded(_call_off(claims))
                raise
            first = next(claim for claim in claims if claim.done())
            claims.remove(first)
            try:
                await shielded(_call_off(claims))
            except BaseException:
                await shielded(_call_off([first]))
                raise
            job = first.result()
        assert isinstance(job, WorkJob)
        return job

    async def open(self) -> Self:
        """Join the pool.

        Raises:
            ClientError: the servers refused.
        """
        self._origin = Origin()
        try:
            await self._membership.open()
            await self._inbox.open()
            await self._shared.open()
        except BaseException:
            await self.close()
            raise
        return self

    async def close(self) -> None:
        """Leave the pool: jobs that are not done are free for others at once. A cancellation does not prevent it.

        While the servers are away this takes no longer than the client's timeout; the jobs are free after the ttl.
        """
        self._closed = True
        if self._origin is None or not self._origin.is_parent:
            await closing(self._client, self._close())

    async def _close(self) -> None:
        await self._shared.close()
        await self._inbox.close()
        await self._membership.close()

    def __repr__(self) -> str:
        return f"Worker({self.name!r} of {self._pool!r})"


class WorkView(CacheView):
    """The workers of a pool and the jobs under way, in memory; made by ``Work.view``.

    Usable while the servers are away.
    """

    def __init__(self, client: Client, pool: str) -> None:
        super().__init__(pool, Cache(client, POOLS + pool))

    @property
    def workers(self) -> dict[str, str]:
        """The workers that are there, by name, each with what it says about itself."""
        found = (item for item in self._cache.values() if WORKERS in item.key)
        return {item.key.rpartition("/")[2]: item.value.decode(errors="replace") for item in found}

    @property
    def jobs(self) -> list[Progress]:
        """The jobs under way, in the order of their ids."""
        found = (_progress(item) for item in self._cache.values() if PROGRESS in item.key)
        return [progress for progress in found if progress is not None]


def _name(what: str, name: str) -> str:
    if "@" in plain_name(what, name):
        raise ValueError(f"{what} name {name!r}: give a name without @, which stands between a pool and a worker")
    return name


def _format() -> MemberFormat:
    return MemberFormat(POOLS, WORKERS)


def _progress(item: KeyValue) -> Progress | None:
    try:
        record = json.loads(item.value)
        worker, done, note, token = record["worker"], float(record["done"]), record["note"], int(record["token"])
    except (ValueError, KeyError, TypeError) as error:
        logger.warning("%s is left out, it is no progress of a job: %r", item.key, error)
        return None
    return Progress(item.key.rpartition("/")[2], str(worker), done, str(note), token)


async def _call_off(claims: Sequence[asyncio.Task[Job]]) -> None:
    """End claims that are not wanted any more, and give back the jobs that they got nevertheless."""
    for claim in claims:
        claim.cancel()
    if claims:
        await asyncio.wait(claims)
    await give_back([claim.result() for claim in claims if not claim.cancelled() and claim.exception() is None])
