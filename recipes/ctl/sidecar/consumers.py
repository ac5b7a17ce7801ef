"""``queue work`` and ``topics consume``: run a program for each item; its exit code decides the item's outcome.

The exit code counts only if the program exited on its own. A stopped program may exit with 0 halfway through.

The programs are started and drained by :func:`recipes._core.handler_runner.handle`.
"""

from __future__ import annotations

import asyncio
import errno
import itertools
import os
import shutil
import signal
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import TypeVar

from recipes._base.arguments import plain_name, whole_number
from recipes._base.lifecycle import first_of
from recipes._base.loggers import get_logger
from recipes._core.crash_isolation import isolation_seconds
from recipes._core.handler_runner import handle
from recipes._core.redelivery import retry_seconds
from recipes.client.client import Client
from recipes.ctl.core.arguments import seconds_of, split_program
from recipes.ctl.core.exit_codes import CommandError, bad_args
from recipes.ctl.core.invocation import Invocation
from recipes.ctl.process.child import EXIT_NOT_EXECUTABLE, EXIT_NOT_FOUND, ProgramExit, ProgramStartError
from recipes.ctl.process.command import supervised
from recipes.ctl.process.supervisor import SIGHUP, SIGQUIT, Supervisor
from recipes.errors import ClientError
from recipes.jobs.queue.internals import is_suspect
from recipes.jobs.queue.job import Job
from recipes.jobs.queue.queue import Queue
from recipes.locks.fencing import Held
from recipes.primitives.partitioner.partitioner import Partition
from recipes.pubsub.consumer_group.group_subscriber import Delivery
from recipes.pubsub.consumer_group.program_subscriber import ProgramSubscriber
from recipes.pubsub.keys import TopicKeys

logger = get_logger("recipes.ctl.sidecar.workers")

EXIT_BAD_ITEM = 65
"""``EX_DATAERR`` from sysexits.h: a retry would not help."""

J = TypeVar("J", Job, Delivery)


@dataclass(frozen=True, slots=True)
class _Attempt:
    """One attempt at a job or delivery, numbered from 1, with the four ways to settle it."""

    id: str
    number: int
    value: bytes
    environ: dict[str, str]
    held: Held
    done: Callable[[], Awaitable[object]]
    fail: Callable[[str], Awaitable[None]]
    reject: Callable[[str], Awaitable[None]]
    release: Callable[[], Awaitable[None]]


def work(invocation: Invocation) -> None:
    """Handle the items of a queue."""
    _serve(invocation, _ProgramWorker.work)


def consume(invocation: Invocation) -> None:
    """Handle the messages of a topic as a member of a consumer group."""
    if not invocation.flags.text("group"):
        raise bad_args("--group is required: each group receives every message, and its members share them")
    _serve(invocation, _ProgramWorker.consume)


def _serve(invocation: Invocation, loop: Callable[[_ProgramWorker, Client], Awaitable[None]]) -> None:
    async def serve(client: Client, programs: Supervisor) -> int:
        worker = _ProgramWorker(invocation, programs)
        programs.stop_at(SIGHUP, SIGQUIT)
        await loop(worker, client)
        if worker.failure is not None:
            raise worker.failure
        return programs.stop_signal

    if supervised(invocation, serve, drains=True) == signal.SIGINT:
        raise KeyboardInterrupt


class _ProgramWorker:
    """Runs the program from the command line for each item.

    Attributes:
        failure: The error that stopped the worker, if the program cannot run on this machine.
    """

    def __init__(self, invocation: Invocation, programs: Supervisor) -> None:
        names, self._words = split_program(invocation)
        if len(names) != 1 or not self._words:
            raise bad_args(f"expected one name, and a program after --: {invocation.command.use_line}")
        self.failure: CommandError | None = None
        self._name = names[0]
        self._programs = programs
        flags = invocation.flags
        self._flags = flags
        self._jobs = whole_number("--jobs", flags.number("jobs"))
        self._count = whole_number("--count", flags.number("count")) if "count" in flags.given else None
        self._tries = whole_number("--max-tries", flags.number("max-tries"))
        self._retry_delay = seconds_of(invocation, "retry-delay")
        self._timeout = seconds_of(invocation, "timeout") or None
        self._keep = seconds_of(invocation, "keep") or None
        self._drain = seconds_of(invocation, "drain")
        self._kill_after = seconds_of(invocation, "kill-after")
        program = self._words[0]
        if shutil.which(program, path=invocation.environ.get("PATH")) is None:  # fail now, not at the first item
            is_there = os.path.dirname(program) and os.path.exists(program)
            raise ProgramStartError(program, errno.EACCES if is_there else errno.ENOENT)

    async def work(self, client: Client) -> None:
        """Process items from the queue until shutdown."""
        queue = Queue(client, self._name, max_tries=self._tries, retry_delay=self._retry_delay, keep=self._keep)
        jobs = queue.consumer(ttl=self._flags.number("ttl"))
        try:
            await first_of(self._handle(jobs, self._job_attempt), self._programs.stopping.wait())
        finally:
            await jobs.close()

    def _job_attempt(self, job: Job) -> _Attempt:
        fail = partial(job.nack, delay=retry_seconds(self._retry_delay, job.tries))
        environ = {"KVCTL_QUEUE": self._name}
        return _Attempt(job.id, job.tries, job.value, environ, job, job.ack, fail, job.reject, job.release)

    async def consume(self, client: Client) -> None:
        """Process messages from the topic until shutdown."""
        deliveries = ProgramSubscriber(
            client,
            TopicKeys(plain_name("topic", self._name)),
            self._flags.text("group"),
            shards=self._flags.number("shards"),
            replay=self._flags.on("replay"),
            ttl=self._flags.number("ttl"),
            max_tries=self._tries,
            retry_delay=self._retry_delay,
            keep=self._keep,
        )

        async def join_and_handle() -> None:
            await deliveries.join()
            await self._handle(deliveries, lambda taken: self._delivery_attempt(taken, deliveries.claim_of(taken)))

        try:
            await first_of(join_and_handle(), self._programs.stopping.wait())
        finally:
            await deliveries.close()

    def _delivery_attempt(self, delivery: Delivery, claim: Partition) -> _Attempt:
        message = delivery.message
        environ = {"KVCTL_TOPIC": self._name, "KVCTL_OFFSET": str(message.offset)}
        ends = delivery.ack, delivery.nack, delivery.reject, delivery.release
        return _Attempt(message.id, delivery.tries + 1, message.value, environ, claim, *ends)

    async def _handle(self, source: AsyncIterator[J], attempt_of: Callable[[J], _Attempt]) -> None:
        ended = asyncio.Semaphore(0)

        async def counted() -> AsyncIterator[J]:
            turns = itertools.count() if self._count is None else range(self._count)
            for _ in turns:
                yield await anext(source)
            for _ in turns:  # wait here, so that --drain does not limit the last runs
                await ended.acquire()

        async def handler(taken: J) -> None:
            item = attempt_of(taken)
            try:
                await self._run(item)
            except ClientError as error:
                logger.warning("%s/%s may be redelivered: %s", self._name, item.id, error)
            finally:
                ended.release()

        await handle(counted(), handler, concurrency=self._jobs, drain=self._drain, isolation=self._isolation)

    def _isolation(self, taken: Job | Delivery) -> float:
        """Run an item alone if its last worker died: a program that runs out of memory can kill its container."""
        if isinstance(taken, Job) and is_suspect(taken):
            return isolation_seconds(is_last=taken.tries >= self._tries)
        return 0

    async def _run(self, item: _Attempt) -> None:
        program = self._words[0]
        if "\0" in item.id:  # it would stop every worker in turn
            return await item.reject("its id has a null character, which no environment can hold")
        try:
            ended = await self._run_program(item)
        except TimeoutError:
            return await self._fail(item, f"{program} did not end in {self._timeout:g} s")
        except CommandError as error:
            return await self._stop_worker(item, error)
        reason = f"{program} ended with exit code {ended.code}"
        # systemd sends its SIGTERM to all processes of a service.
        is_stopped_with_kvctl = ended.status == -signal.SIGTERM and self._programs.stopping.is_set()
        if ended.lost:
            logger.warning("%s/%s may be redelivered: its claim was lost or may have expired", self._name, item.id)
            await item.release()
        elif ended.stopped or is_stopped_with_kvctl:
            await item.release()
        elif ended.code == 0:
            if ended.cut_off:  # a retry would end the same way, and they may be helpers such as a tunnel
                logger.warning(
                    "%s/%s is acknowledged although its background processes were stopped", self._name, item.id
                )
            await item.done()
        elif ended.code == EXIT_BAD_ITEM:
            await item.reject(reason)
        elif ended.code in (EXIT_NOT_EXECUTABLE, EXIT_NOT_FOUND):
            await self._stop_worker(item, CommandError(ended.code, f"{reason}: it cannot start a required command"))
        else:
            await self._fail(item, reason)
        return None

    async def _run_program(self, item: _Attempt) -> ProgramExit:
        """Return the program's exit status, or raise ``TimeoutError``. Either way, all its processes have exited."""
        environ = {**item.environ, "KVCTL_ITEM_ID": item.id, "KVCTL_TRY": str(item.number)}
        child = await self._programs.start(
            self._words, stdin=item.value, environ=environ, held=item.held, kill_after=self._kill_after
        )
        try:
            async with asyncio.timeout(self._timeout):
                if isinstance(item.held, Partition):
                    await first_of(child.gone.wait(), self._until_handover(item.id, item.held))
                else:
                    await child.gone.wait()
        finally:
            await child.close()
        return await child.wait()

    async def _until_handover(self, item_id: str, claim: Partition) -> None:
        """Return once the shard has been revoked and the drain period has elapsed."""
        await claim.revoked.wait()
        await asyncio.sleep(self._drain)
        logger.warning("stopping %s/%s: it did not finish in time for the handover of its shard", self._name, item_id)

    async def _fail(self, item: _Attempt, reason: str) -> None:
        logger.warning("%s/%s failed on attempt %d of %d: %s", self._name, item.id, item.number, self._tries, reason)
        await item.fail(reason)

    async def _stop_worker(self, item: _Attempt, error: CommandError) -> None:
        """Stop the worker: the fault is local to this machine, and would exhaust every item's attempts."""
        self.failure = self.failure or error
        self._programs.stopping.set()
        await item.release()
