"""The blocking proxies of :mod:`recipes.group`; written by :mod:`recipes.sync.generator`."""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

from recipes import group as source
from recipes.sync.bridge import BlockingProxy, advance, call, inner_client, run
from recipes.sync.cache import CacheView
from recipes.sync.lifecycle import Openable, Reader

if TYPE_CHECKING:
    from datetime import timedelta
    from typing import Self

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


class Membership(Openable):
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

    def open(self, *, timeout: float | timedelta | None = None) -> Self:
        """Join, and wait until others can see it.

        Raises:
            TimeoutError: it was not in time; nothing is left behind.
            ClientError: the servers refused.
        """
        return cast("Self", self._wrap(run(self._inner.open(timeout=timeout))))

    def close(self) -> None:
        """Leave. Runs to its end despite cancellation."""
        run(self._inner.close())


class GroupView(CacheView):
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


class MemberChanges(Reader):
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
