"""The blocking proxies of :mod:`recipes.group`; written by :mod:`recipes.sync.generator`."""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

from recipes import group as source
from recipes.sync.bridge import BlockingProxy, advance, answering, call, enter, inner_client, leave, run

if TYPE_CHECKING:
    from collections.abc import Callable
    from datetime import timedelta
    from types import TracebackType

    from recipes.group import Member, MemberChange
    from recipes.sync.client import Client


class Group(BlockingProxy):
    """A group of processes that know of each other.

    Args:
        client: The client; groups are below its namespace.
        name: The group's name, without slashes.

    ::

        group = Group(kv, "workers")
        with group.join("ada", data="4 cores"), group.view() as view:
            print([member.id for member in view.members])
            for change in view.changes():
                print(change.member.id, change.kind)
    """

    _inner: source.Group

    def __init__(self, client: Client, name: str) -> None:
        self._inner = call(source.Group, inner_client(client), name)

    @property
    def name(self) -> str:
        """The group's name, without slashes."""
        return self._inner.name

    def join(self, member: str | None = None, *, data: str = "", ttl: int | timedelta = 10) -> Membership:
        """Return a membership: ``with`` it, or ``open()`` and ``close()`` it.

        Args:
            member: This member's name; host, process id and something random by default.
            data: What others are to know about it.
            ttl: Seconds after which it is taken out when its process dies.
        """
        return cast("Membership", self._wrap(call(self._inner.join, member, data=data, ttl=ttl)))

    def view(self) -> GroupView:
        """Return a view of the members, kept current in memory: ``with`` it."""
        return cast("GroupView", self._wrap(call(self._inner.view)))


class Membership(BlockingProxy):
    """One member, there until closed; made by ``Group.join``.

    Attributes:
        id: The member's name.
    """

    _inner: source.Membership

    @property
    def id(self) -> str:
        """The member's name."""
        return self._inner.id

    @property
    def data(self) -> str:
        """What others are to know about it."""
        return call(lambda: self._inner.data)

    def update(self, data: str, *, timeout: float | timedelta | None = None) -> None:
        """Change the data, and wait until it is stored.

        Args:
            data: The new data.
            timeout: Seconds to wait; for ever when None. The change stays wished for when they pass.

        Raises:
            TimeoutError: the servers could not be told in time.
        """
        run(self._inner.update(data, timeout=timeout))

    def open(self, *, timeout: float | timedelta | None = None) -> Membership:
        """Join, and wait until others can see it.

        Raises:
            TimeoutError: it was not in time; nothing is left behind.
            ClientError: the servers refused.
        """
        return cast("Membership", self._wrap(run(self._inner.open(timeout=timeout))))

    def close(self) -> None:
        """Leave. Runs to its end despite cancellation."""
        run(self._inner.close())

    def __enter__(self) -> Membership:
        return cast("Membership", self._wrap(enter(self._inner)))

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        leave(self._inner, kind, error, traceback)


class GroupView(BlockingProxy):
    """The members of a group, in memory; made by ``Group.view``. Usable while the servers are away.

    ::

        view.wait_for(lambda view: len(view.members) >= 3)
    """

    _inner: source.GroupView

    def __init__(self, client: Client, group: str) -> None:
        self._inner = call(source.GroupView, inner_client(client), group)

    @property
    def members(self) -> tuple[Member, ...]:
        """The members, the one that joined first first."""
        return call(lambda: self._inner.members)

    def changes(self) -> MemberChanges:
        """Return an iterator of who joins and leaves from now on.

        A reader that lags is told differences: of a member that came and went unseen it hears nothing.
        """
        return cast("MemberChanges", self._wrap(call(self._inner.changes)))

    @property
    def stale_seconds(self) -> float:
        """For how long the view has been out of touch with the servers; 0 while it is in touch."""
        return call(lambda: self._inner.stale_seconds)

    def wait_for(
        self, condition: Callable[[GroupView], bool], *, timeout: float | timedelta | None = None
    ) -> GroupView:
        """Wait until a condition holds, looking at each change.

        Args:
            condition: Given the view, returns whether it is as wanted.
            timeout: Seconds to wait; for ever when None.

        Raises:
            TimeoutError: it did not come true in time.
            ClientError: the servers refused to tell more.
        """
        return cast("GroupView", self._wrap(run(self._inner.wait_for(answering(condition), timeout=timeout))))

    def open(self) -> GroupView:
        """List what is there and begin to follow.

        Raises:
            ClientError: the servers could not be asked.
        """
        return cast("GroupView", self._wrap(run(self._inner.open())))

    def close(self) -> None:
        """Stop following; what is there stays readable."""
        run(self._inner.close())

    def __enter__(self) -> GroupView:
        return cast("GroupView", self._wrap(enter(self._inner)))

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        leave(self._inner, kind, error, traceback)


class MemberChanges(BlockingProxy):
    """Who joins and leaves, one at a time: an iterator made by :meth:`GroupView.changes`."""

    _inner: source.MemberChanges

    def next(self, *, timeout: float | timedelta | None = None) -> MemberChange:
        """Return the next change.

        Args:
            timeout: Seconds to wait; for ever when None.

        Raises:
            TimeoutError: there was none in time.
            StopIteration: it was closed, or the view was.
        """
        return run(self._inner.next(timeout=timeout))

    def __next__(self) -> MemberChange:
        return advance(self._inner)

    def close(self) -> None:
        """End it; a waiting reader sees its end. May be called again."""
        call(self._inner.close)

    def __iter__(self) -> MemberChanges:
        return self

    def __enter__(self) -> MemberChanges:
        return cast("MemberChanges", self._wrap(enter(self._inner)))

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        leave(self._inner, kind, error, traceback)
