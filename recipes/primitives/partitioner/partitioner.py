"""Dividing partitions (shards) among the members of a group, so that each has one owner and never two.

Keys, below ``partitions/<name>/``:

- ``members/<member>``: who is there, leased;
- ``leader/..``: the members' election (:mod:`recipes.locks.election`); the leader deals;
- ``assignment``: who is to have what, with its generation (:mod:`recipes.primitives.partitioner.assignor`), written by
  the leader, or by another member if the leader does not react;
- ``claims/<number>/..``: who has it: the queue of a lock (:mod:`recipes.locks.contender`), leased;
- ``count``: how many partitions there are; all members have to agree.

The assignment is a wish, the claim is the truth. At a hand-over the new owner queues up behind the old one's claim and
is woken by its deletion, so it begins after the old one has finished, whatever either of them has heard of the
assignment. A claim's create revision is the fencing token for what is done with the partition. ::

    dealt to us --(claim at the front)--> owned --(dealt to another)--> revoked --(release)--> gone
                                            owned, revoked --(session lost)--> lost --(release)--> dealt anew

A member that lost its session makes a new one and goes on; its partitions are claimed again when those who worked on
them have let go.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from datetime import timedelta
from functools import partial
from types import MappingProxyType, TracebackType
from typing import Self

from recipes._base.arguments import TimeLimit, duration, plain_name, unique_owner, whole_number
from recipes._base.callables import check_function
from recipes._base.lifecycle import Condition, Openable
from recipes._core.prefix_mirror import Change, Mirror
from recipes.client.cancellation import closing, opening
from recipes.client.client import Client
from recipes.client.forking import Origin
from recipes.client.idempotent_writes import shielded
from recipes.client.key_ranges import to_bytes
from recipes.client.retry import BACKOFF_SECONDS_MAX, Retry
from recipes.client.session import LostEvent, Session
from recipes.errors import (
    ClientError,
    RecipeError,
    SizeConflictError,
)
from recipes.locks.contender import Contender
from recipes.locks.fencing import Held
from recipes.locks.lock_loss import Body
from recipes.locks.wait_rules import agree_on_size
from recipes.primitives.keys import ASSIGNMENT, COUNT, MEMBERS, PARTITION_CLAIMS, partitioner_base
from recipes.primitives.partitioner.assignor import Assignment, Dealer
from recipes.primitives.partitioner.tasks import work_on_all

logger = logging.getLogger("recipes.partitioner")

PARTITIONS_MAX = 4096
"""Partitions of one group: each is a key and two watches of its owner."""


class Partition(Held):
    """A partition that this member owns; made by :class:`Partitioner`.

    Whoever takes a partition owes its :meth:`release`. ``async with partition:`` releases it at the end, and cancels
    the body when the partition is lost.

    Attributes:
        number: Which one, from 0.
        revoked: Set when it is time to finish what is under way and to release the partition. Another member is to have
            it, or it is lost, or ``Partitioner.run`` ends.
    """

    def __init__(self, partitioner: Partitioner, number: int, contender: Contender, session: Session) -> None:
        super().__init__(contender, session, what=f"partition {number} of {partitioner.name!r}")
        self.number = number
        self.revoked = LostEvent(self._is_lost)
        self.lost.add_callback(self.revoked.set)  # work on a thread cannot be cancelled: one event to look at
        self._partitioner = partitioner
        self._claim = contender
        self._body: Body | None = None

    async def release(self) -> bool:
        """Give the partition up, for its next owner. May be called again.

        While the servers are away this goes on in the background, after the client's timeout or soon after a
        cancellation.

        Returns:
            Whether it was held until now; False when it had been lost.
        """
        if self._given_up:
            return False
        had_it = not self.lost.is_set()
        self._dismiss()
        try:
            existed = await closing(self._partitioner._client, self._claim.leave())
            return had_it if existed is None else existed
        finally:
            self.lost.set()
            self._partitioner._let_go(self)

    async def __aenter__(self) -> Self:
        if self.lost.is_set():
            await self.release()
            raise self.lost_error()
        self._body = Body(self)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        try:
            if self._body is not None:
                await self._body.leave(kind)
        finally:
            await self.release()


class Partitioner(Openable):
    """A member of a group that divides partitions among its members, each partition to one of them.

    Args:
        client: The client.
        name: The group's name, without slashes.
        partitions: How many partitions there are; the same number at every member.
        ttl: Seconds after which the others take over when this process dies.
        settle: Seconds the leader waits for more members to come or go before it deals anew.
        owner: Text that begins this member's name; host and process id by default.

    Attributes:
        member: This member's name.

    ::

        async def work(partition):
            while not partition.revoked.is_set():
                await kv.txn(when=[partition.guard()], then=[Put(f"progress/{partition.number}", "...")])

        async with Partitioner(kv, "billing", partitions=16) as partitioner:
            await partitioner.run(work)
    """

    def __init__(
        self,
        client: Client,
        name: str,
        partitions: int,
        *,
        ttl: int | timedelta = 10,
        settle: float | timedelta = 0.2,
        owner: str | None = None,
    ) -> None:
        self.name = plain_name("group", name)
        self.partitions = whole_number("partitions", partitions, most=PARTITIONS_MAX)
        self.member = unique_owner(None if owner is None else plain_name("owner", owner))
        self._client = client
        self._base = partitioner_base(name)
        self._ttl = ttl
        settle = duration("settle", settle, zero=True)
        self._dealer = Dealer(client, name, self._base, partitions, settle, self._fail)
        self._session = Session(client, ttl=ttl)
        self._mirror = Mirror(
            client,
            to_bytes(self._base + ASSIGNMENT),
            on_change=self._assigned,
            on_failed=self._fail,
            single=True,
            resumes=False,
        )
        self._assignment = Assignment()
        self._joined_at = 0
        self._claiming: dict[int, asyncio.Task[None]] = {}
        self._owned: dict[int, Partition] = {}
        self._new: deque[Partition] = deque()
        self._dropping: set[asyncio.Task[bool]] = set()
        self._condition = Condition()
        self._missing = asyncio.Event()
        self._task: asyncio.Task[None] | None = None
        self._closing = False
        self._stopped = False
        self._has_run = False
        """Whether a ``run`` has returned since the last ``stop``, which is then used up."""
        self._origin: Origin | None = None

    # reading

    @property
    def owned(self) -> Mapping[int, Partition]:
        """The partitions that this member owns at this moment, by number; revoked ones until they are released."""
        return MappingProxyType({number: self._owned[number] for number in sorted(self._owned) if self._holds(number)})

    def _holds(self, number: int) -> bool:
        return not self._owned[number].lost.is_set()

    @property
    def generation(self) -> int:
        """The generation of the assignment that this member knows, 0 before there is one."""
        return self._assignment.generation

    async def next(self, *, timeout: float | timedelta | None = None) -> Partition:
        """Return the next partition that fell to this member; the caller owes its release.

        Args:
            timeout: Seconds to wait; for ever when None.

        Raises:
            TimeoutError: there was none in time.
            StopAsyncIteration: the partitioner was closed or stopped.
            ClientError: the servers refuse this member.
            ForkedError: it was opened before the fork.
        """
        async with TimeLimit(timeout, lambda time: f"no partition of {self.name!r} fell to this member in {time}"):
            return await self.__anext__()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Partition:
        if self._origin is not None:
            self._origin.check(f"the partitioner of {self.name!r}")
        while self._stopped or not self._has_new():
            if self._closing or self._stopped:
                raise StopAsyncIteration
            if self._task is None:
                raise RuntimeError("the partitioner is not open: enter it as a context manager, or call open() first")
            await self._condition.wait()
        return self._new.popleft()

    def _has_new(self) -> bool:
        while self._new and self._new[0].lost.is_set():
            self._drop(self._new.popleft())
        return bool(self._new)

    async def run(self, work: Callable[[Partition], Awaitable[None]], *, drain: float | timedelta = 30.0) -> None:
        """Run ``work(partition)`` as a task for each partition of this member, until stopped, cancelled or closed.

        The task of a partition that is lost is cancelled. When ``work`` returns early, the member keeps the
        partition, idle.

        Args:
            work: Should return soon after ``partition.revoked`` is set, which also tells that this method ends.
            drain: Seconds it is given for that before it is cancelled.

        Raises:
            Exception: what ``work`` raised; the other tasks are cancelled then.
            RuntimeError: it is called again after the partitioner was closed.
        """
        drain = duration("drain", drain, zero=True)
        check_function("work", work)
        if self._has_run:
            if self._closing:
                raise RuntimeError("a partitioner is opened once: make a new one")
            self._has_run = self._stopped = False
            self._reconcile()
        await work_on_all(self, work, drain=drain)
        self._has_run = True

    def stop(self) -> None:
        """End :meth:`run`: it has the work under way finish, as if all partitions were revoked, and returns.

        May be called by a signal's handler. Close the partitioner then, so that others take over, or run it again.
        """
        self._stopped, self._has_run = True, False
        self._condition.notify_all()

    # what the assignment says

    def _assigned(self, changes: list[Change]) -> None:
        for change in changes:
            if change.new is None:
                self._assignment = Assignment()
                self._missing.set()  # the whole group may have been deleted
                continue
            try:
                self._assignment = Assignment.decode(change.new.value)
            except ValueError as error:
                logger.error("group %r: %s; delete %sassignment", self.name, error, self._base)
                return
            if change.revision > self._joined_at and self.member not in self._assignment.members:
                self._missing.set()
        self._reconcile()

    def _reconcile(self) -> None:
        """Claim what is dealt to us, give up what is not."""
        if self._closing or self._stopped or self._joined_at == 0:
            return
        wanted = self._assignment.of(self.member)
        for number, task in list(self._claiming.items()):
            if number not in wanted:
                task.cancel()
        for number, partition in list(self._owned.items()):
            if number not in wanted:
                self._revoke(partition)
        for number in sorted(wanted - self._claiming.keys() - self._owned.keys()):
            task = asyncio.get_running_loop().create_task(self._claim(number, self._session))
            self._claiming[number] = task
            task.add_done_callback(partial(self._claimed, number))

    def _revoke(self, partition: Partition) -> None:
        partition.revoked.set()
        if partition in self._new:  # nobody works on it
            self._new.remove(partition)
            self._drop(partition)

    def _drop(self, partition: Partition) -> None:
        task = asyncio.get_running_loop().create_task(partition.release())
        self._dropping.add(task)
        task.add_done_callback(self._dropping.discard)

    async def _claim(self, number: int, session: Session) -> None:
        """Wait in the queue of a partition until it is ours."""
        contender = Contender(self._client, f"{self._base}{PARTITION_CLAIMS}{number}", session, self.member)
        try:
            if not await contender.enter():
                await contender.wait_until_first()
            session.check()
        except BaseException as error:
            await contender.abandon(end_session=False)
            if isinstance(error, RecipeError):
                logger.info("group %r: partition %d was not claimed: %s", self.name, number, error)
                await asyncio.sleep(BACKOFF_SECONDS_MAX)
                return
            raise
        partition = Partition(self, number, contender, session)
        self._owned[number] = partition
        self._new.append(partition)
        self._condition.notify_all()

    def _claimed(self, number: int, task: asyncio.Task[None]) -> None:
        """Draw the consequences of a claim that succeeded, failed or was called off."""
        del self._claiming[number]
        if not task.cancelled() and (error := task.exception()) is not None:
            self._fail(error)
        self._reconcile()

    def _let_go(self, partition: Partition) -> None:
        if self._owned.get(partition.number) is partition:
            del self._owned[partition.number]
        self._reconcile()

    def _fail(self, error: BaseException) -> None:
        if not self._closing:
            defect = None if isinstance(error, RecipeError) or self._client._core.channel.closed else error
            logger.error("group %r: this member is out: %s", self.name, error, exc_info=defect)
        self._condition.end(error if isinstance(error, Exception) else RuntimeError(repr(error)))

    # being a member

    async def _join(self) -> None:
        """Make a session and be there."""
        session = self._session = Session(self._client, ttl=self._ttl)
        await session.open()
        await agree_on_size(
            self._client, to_bytes(self._base + COUNT), self.partitions, f"group {self.name!r} of partitions"
        )
        # Repeating this after an unknown outcome is right: it writes what is meant to be there now.
        result = await self._client.put(f"{self._base}{MEMBERS}{self.member}", "", lease=session)
        self._joined_at = result.revision
        self._missing.clear()

    async def _keep(self) -> None:
        """Be a member, session after session."""
        retry = Retry(logger, f"group {self.name!r}")
        while True:
            try:
                if self._session.lost.is_set():
                    await self._join()
                    self._reconcile()
                retry.reset()
                await self._live(self._session)
            except SizeConflictError as error:
                self._fail(error)
                return
            except (RecipeError, OSError) as error:
                logger.info("group %r: %s; joining again", self.name, error)
            except Exception as error:
                self._fail(error)
                return
            finally:
                await self._leave()
            await retry.backoff()

    async def _live(self, session: Session) -> None:
        """Stand for leader until the session is lost, or somebody took this member's key away."""
        loop = asyncio.get_running_loop()
        tasks = [
            loop.create_task(self._dealer.lead(session, self.member)),
            loop.create_task(self._dealer.stand_in(self.member)),
            loop.create_task(session.lost.wait()),
            loop.create_task(self._removed()),
        ]
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                task.result()
        finally:
            for task in tasks:
                task.cancel()
            await shielded(_all(tasks))

    async def _removed(self) -> None:
        """Return when this member's key is not there any more; looked up when an assignment leaves it out."""
        key = f"{self._base}{MEMBERS}{self.member}"
        while True:
            await self._missing.wait()
            self._missing.clear()
            if await Retry(logger, f"group {self.name!r}").call(lambda: self._client.get(key)) is None:
                logger.warning("group %r: somebody deleted this member's key", self.name)
                return

    async def _leave(self) -> None:
        """End the session, and with it every key of this member; those who hold partitions are told first."""
        self._joined_at = 0
        claiming = list(self._claiming.values())
        for task in claiming:
            task.cancel()
        await self._session.close()
        for partition in list(self._new):  # lost, and nobody was given them
            self._drop(partition)
        self._new.clear()
        await shielded(_all([*claiming, *self._dropping]))

    # life

    async def open(self, *, timeout: float | timedelta | None = None) -> Self:
        """Join the group. Cancelling leaves nothing behind.

        Args:
            timeout: Seconds to wait, also for servers that are away. When None, these are waited for as long as the
                client's timeout says.

        Raises:
            TimeoutError: it was not in time.
            SizeConflictError: the group has another number of partitions.
            ClientError: the servers refused.
        """
        if self._task is not None:
            raise RuntimeError("a partitioner is opened once: make a new one")
        self._origin = Origin()
        async with TimeLimit(timeout, lambda time: f"group {self.name!r} was not joined in {time}"):
            await opening(self._client, self._open(patient=timeout is not None), lambda _: self._undo_open())
        self._task = asyncio.get_running_loop().create_task(self._keep(), name=f"recipes-partitioner {self.name}")
        return self

    async def _open(self, *, patient: bool) -> None:
        """Join the group; a patient caller waits for servers that are away."""
        retry = Retry(logger, f"group {self.name!r}")
        try:
            while True:
                try:
                    await self._join()
                    break
                except ClientError as error:
                    if not patient:
                        raise
                    await self._session.close()
                    await retry.after(error)
            await self._mirror.start()
        except BaseException:
            await self._undo_open()
            raise

    async def _undo_open(self) -> None:
        await self._session.close()
        await self._mirror.close()

    async def close(self) -> None:
        """Leave the group: partitions that are still worked on are lost, the others take over at once.

        May be called again. While the servers are away this goes on in the background, after the client's timeout or
        soon after a cancellation, and what is left behind ends with the ttl.
        """
        if not self._closing:
            self._closing = True
            if self._origin is not None and self._origin.is_parent:
                return  # all there is belongs to the parent
            self._condition.notify_all()
            await closing(self._client, self._close())

    async def _close(self) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait({self._task})
        await self._leave()  # the task may not have begun
        await self._mirror.close()

    def __repr__(self) -> str:
        return f"Partitioner({self.name!r}, member={self.member!r}, owned={list(self.owned)})"


async def _all(tasks: Sequence[asyncio.Task[object]]) -> None:
    if tasks:
        await asyncio.wait(tasks)
