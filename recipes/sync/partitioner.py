"""The blocking proxies of :mod:`recipes.partitioner`; written by :mod:`recipes.sync.generator`."""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

from recipes import partitioner as source
from recipes.sync.bridge import Event, advance, call, enter, inner_client, leave, run, working
from recipes.sync.holding import Held
from recipes.sync.lifecycle import Openable

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from datetime import timedelta
    from types import TracebackType
    from typing import Self

    from recipes.sync.client import Client


class Partition(Held):
    """A partition that this member owns; made by :class:`Partitioner`.

    Whoever takes a partition owes its :meth:`release`. ``with partition:`` releases it at the end, and cancels
    the body when the partition is lost.

    Attributes:
        number: Which one, from 0.
        revoked: Set when it is time to finish what is under way and to release the partition. Another member is to have
            it, or it is lost, or ``Partitioner.run`` ends.
    """

    _inner: source.Partition

    @property
    def number(self) -> int:
        """Which one, from 0."""
        return self._inner.number

    @property
    def revoked(self) -> Event:
        """Set when it is time to finish what is under way and to release the partition.

        Another member is to have it, or it is lost, or ``Partitioner.run`` ends.
        """
        return cast("Event", self._wrap(self._inner.revoked))

    def release(self) -> bool:
        """Give the partition up, for its next owner. May be called again.

        While the servers are away this goes on in the background, after the client's timeout or soon after a
        cancellation.

        Returns:
            Whether it was held until now; False when it had been lost.
        """
        return run(self._inner.release())

    def __enter__(self) -> Self:
        return cast("Self", self._wrap(enter(self._inner)))

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        leave(self._inner, kind, error, traceback)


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

        def work(partition):
            while not partition.revoked.is_set():
                kv.txn(when=[partition.guard()], then=[Put(f"progress/{partition.number}", "...")])

        with Partitioner(kv, "billing", partitions=16) as partitioner:
            partitioner.run(work)
    """

    _inner: source.Partitioner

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
        self._inner = call(
            source.Partitioner, inner_client(client), name, partitions, ttl=ttl, settle=settle, owner=owner
        )

    @property
    def name(self) -> str:
        """The group's name, without slashes."""
        return self._inner.name

    @property
    def partitions(self) -> int:
        """How many partitions there are; the same number at every member."""
        return self._inner.partitions

    @property
    def member(self) -> str:
        """This member's name."""
        return self._inner.member

    @property
    def owned(self) -> Mapping[int, Partition]:
        """The partitions that this member owns at this moment, by number; revoked ones until they are released."""
        return cast("Mapping[int, Partition]", self._wrap(call(lambda: self._inner.owned)))

    @property
    def generation(self) -> int:
        """The generation of the assignment that this member knows, 0 before there is one."""
        return call(lambda: self._inner.generation)

    def next(self, *, timeout: float | timedelta | None = None) -> Partition:
        """Return the next partition that fell to this member; the caller owes its release.

        Args:
            timeout: Seconds to wait; for ever when None.

        Raises:
            TimeoutError: there was none in time.
            StopIteration: the partitioner was closed or stopped.
            ClientError: the servers refuse this member.
            ForkedError: it was opened before the fork.
        """
        return cast("Partition", self._wrap(run(self._inner.next(timeout=timeout))))

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Partition:
        return cast("Partition", self._wrap(advance(self._inner)))

    def run(self, work: Callable[[Partition], None], *, drain: float | timedelta = 30.0) -> None:
        """Run ``work(partition)`` as a thread for each partition of this member, until stopped, cancelled or closed.

        The thread of a partition that is lost is cancelled. When ``work`` returns early, the member keeps the
        partition, idle.

        Args:
            work: Should return soon after ``partition.revoked`` is set, which also tells that this method ends.
            drain: Seconds it is given for that before it is cancelled.

        Raises:
            Exception: what ``work`` raised; the other threads are cancelled then.
            RuntimeError: it is called again after the partitioner was closed.
        """
        run(self._inner.run(working(work), drain=drain))

    def stop(self) -> None:
        """End :meth:`run`: it has the work under way finish, as if all partitions were revoked, and returns.

        May be called by a signal's handler. Close the partitioner then, so that others take over, or run it again.
        """
        call(self._inner.stop)

    def open(self, *, timeout: float | timedelta | None = None) -> Self:
        """Join the group. Cancelling leaves nothing behind.

        Args:
            timeout: Seconds to wait, also for servers that are away. When None, these are waited for as long as the
                client's timeout says.

        Raises:
            TimeoutError: it was not in time.
            SizeConflictError: the group has another number of partitions.
            ClientError: the servers refused.
        """
        return cast("Self", self._wrap(run(self._inner.open(timeout=timeout))))

    def close(self) -> None:
        """Leave the group: partitions that are still worked on are lost, the others take over at once.

        May be called again. While the servers are away this goes on in the background, after the client's timeout or
        soon after a cancellation, and what is left behind ends with the ttl.
        """
        run(self._inner.close())
