"""The blocking proxies of :mod:`recipes.work`; written by :mod:`recipes.sync.generator`."""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

from recipes import work as source
from recipes._base.models import to_value
from recipes.queue import RETRY_DELAY_SECONDS
from recipes.sync.bridge import BlockingProxy, advance, call, inner_client, run, working
from recipes.sync.cache import CacheView
from recipes.sync.job import Job
from recipes.sync.lifecycle import Openable

if TYPE_CHECKING:
    from collections.abc import Callable
    from datetime import timedelta
    from typing import Self

    from recipes._base.models import Storable
    from recipes.sync.client import Client
    from recipes.sync.queue import Queue
    from recipes.work import Progress


class WorkJob(Job):
    """A :class:`~recipes.queue.job.Job` with progress and a result, as a :class:`Worker` has it."""

    _inner: source.WorkJob

    def report(self, done: float, note: str = "", *, timeout: float | timedelta | None = None) -> None:
        """Report how far the job is.

        Args:
            done: The part that is done, from 0 to 1.
            note: For people who look.
            timeout: Deadline in seconds.

        Raises:
            SessionLostError: the job was lost.
        """
        run(self._inner.report(done, note, timeout=timeout))

    def set_result(self, result: Storable) -> None:
        """Set the result, which is stored when the job is done; a model, a dataclass, a dict or a list as JSON."""
        call(self._inner.set_result, to_value(result))


class Work(BlockingProxy):
    """A pool of workers, for those who give jobs and oversee them.

    Args:
        client: The client; pools are below its namespace.
        name: The pool's name, without slashes and ``@``.
        max_tries: How often a job is begun before it becomes a dead letter of :attr:`queue`.
        retry_delay: Seconds before a job is begun again after its first failure; see :class:`~recipes.queue.Queue`.
        keep: Seconds that results and dead letters are kept, at least; for ever when None.
        max_items: The most unfinished jobs in the pool's queue, and in each worker's inbox; no limit by default.

    Attributes:
        queue: The pool's queue.

    ::

        work = Work(kv, "thumbnails")
        job_id = work.submit("cat.png")

        with work.worker("ada") as jobs:         # in another process
            for job in jobs:
                with job:
                    job.report(0.5, "resizing")
                    job.set_result("cat-small.png")

        print(work.result(job_id))               # b"cat-small.png"
    """

    _inner: source.Work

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
        self._inner = call(
            source.Work,
            inner_client(client),
            name,
            max_tries=max_tries,
            retry_delay=retry_delay,
            keep=keep,
            max_items=max_items,
        )

    @property
    def name(self) -> str:
        """The pool's name, without slashes and ``@``."""
        return self._inner.name

    @property
    def queue(self) -> Queue:
        """The pool's queue."""
        return cast("Queue", self._wrap(self._inner.queue))

    def submit(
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
        return run(self._inner.submit(to_value(value), worker=worker, priority=priority, id=id, timeout=timeout))

    def result(self, job_id: str, *, timeout: float | timedelta | None = None) -> bytes:
        """Wait until a job is done, and return its result.

        A name of your own that the pool does not know is waited for: the job may be given yet.

        Raises:
            JobFailedError: the job has failed for good; ``error`` says how.
            NoResultError: the result has expired or was forgotten, or the job was cancelled.
            TimeoutError: the job was not done in time; it may be waiting or under way.
        """
        return run(self._inner.result(job_id, timeout=timeout))

    def cancel(self, job_id: str, *, timeout: float | timedelta | None = None) -> bool:
        """Take back a job that waits, in an inbox too, as ``Queue.cancel`` does; return whether there was one."""
        return run(self._inner.cancel(job_id, timeout=timeout))

    def forget(self, job_id: str, *, timeout: float | timedelta | None = None) -> None:
        """Delete a result."""
        run(self._inner.forget(job_id, timeout=timeout))

    def reassign(self, worker: str, *, timeout: float | timedelta | None = None) -> int:
        """Give what waits in a worker's inbox to the others; return how many jobs that were."""
        return run(self._inner.reassign(worker, timeout=timeout))

    def delete(self, *, force: bool = False, timeout: float | timedelta | None = None) -> int:
        """Delete the pool with all jobs, inboxes, dead letters and results; return the number of keys removed.

        Args:
            force: Delete it even if workers are running. They keep running, but lose their current jobs.
            timeout: Deadline in seconds; defaults to the client's.

        Raises:
            InUseError: workers are running; nothing was deleted.
        """
        return run(self._inner.delete(force=force, timeout=timeout))

    def worker(self, name: str | None = None, *, data: str = "", ttl: int | timedelta = 10) -> Worker:
        """Return a worker: ``with`` it, then iterate over its jobs.

        Args:
            name: Its name, unique in the pool; host, process id and something random by default.
            data: What it says about itself.
            ttl: Seconds after which others get the worker's jobs when this process dies.
        """
        return cast("Worker", self._wrap(call(self._inner.worker, name, data=data, ttl=ttl)))

    def run(
        self,
        handler: Callable[[WorkJob], None],
        *,
        name: str | None = None,
        data: str = "",
        concurrency: int = 1,
        retry_delay: float | timedelta | None = None,
        ttl: int | timedelta = 10,
        drain: float | timedelta = 30.0,
        timeout: float | timedelta | None = None,
    ) -> None:
        """Be a worker, and run ``handler(job)`` as a thread for each job, as ``Queue.run`` does.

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
        run(
            self._inner.run(
                working(handler),
                name=name,
                data=data,
                concurrency=concurrency,
                retry_delay=retry_delay,
                ttl=ttl,
                drain=drain,
                timeout=timeout,
            )
        )

    def stop(self) -> None:
        """End every :meth:`run` of this object: it takes no more jobs, waits for those under way, and returns.

        May be called by a signal's handler. If nothing runs, the next :meth:`run` returns at once.
        """
        call(self._inner.stop)

    def view(self) -> WorkView:
        """Return a live view of workers and jobs under way: ``with`` it."""
        return cast("WorkView", self._wrap(call(self._inner.view)))


class Worker(Openable):
    """Takes jobs from the pool and from its inbox, which goes first; made by ``Work.worker``.

    An exception in the body of a loop over it ends the loop, as anywhere; ``Work.run`` is the loop that goes on.

    Attributes:
        name: The worker's name.
    """

    _inner: source.Worker

    def __init__(self, client: Client, pool: Queue, inbox: Queue, name: str, data: str, ttl: int | timedelta) -> None:
        self._inner = call(source.Worker, inner_client(client), pool._inner, inbox._inner, name, data, ttl)

    @property
    def name(self) -> str:
        """The worker's name."""
        return self._inner.name

    def next(self, *, timeout: float | timedelta | None = None) -> WorkJob:
        """Wait for the next job.

        Args:
            timeout: Seconds to wait; for ever when None.

        Raises:
            AcquireTimeoutError: there was none in time. Nothing is left behind.
            StopIteration: the worker was closed.
        """
        return cast("WorkJob", self._wrap(run(self._inner.next(timeout=timeout))))

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> WorkJob:
        return cast("WorkJob", self._wrap(advance(self._inner)))

    def open(self) -> Self:
        """Join the pool.

        Raises:
            ClientError: the servers refused.
        """
        return cast("Self", self._wrap(run(self._inner.open())))

    def close(self) -> None:
        """Leave the pool: jobs that are not done are free for others at once. A cancellation does not prevent it.

        While the servers are away this takes no longer than the client's timeout; the jobs are free after the ttl.
        """
        run(self._inner.close())


class WorkView(CacheView):
    """The workers of a pool and the jobs under way, in memory; made by ``Work.view``.

    Usable while the servers are away.
    """

    _inner: source.WorkView

    def __init__(self, client: Client, pool: str) -> None:
        self._inner = call(source.WorkView, inner_client(client), pool)

    @property
    def workers(self) -> dict[str, str]:
        """The workers that are there, by name, each with what it says about itself."""
        return call(lambda: self._inner.workers)

    @property
    def jobs(self) -> list[Progress]:
        """The jobs under way, in the order of their ids."""
        return call(lambda: self._inner.jobs)
