"""Groups of processes: who the members are, what they say about themselves, and who joins and leaves.

Keys: ``groups/<group>/<member>``, leased, the value being the member's data. A member stays for as long as its process
lives: after a lost session it joins again, and if somebody deletes or overwrites its key it puts it back, as an
instance of a service does (:mod:`recipes.discovery.registration`).
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import timedelta
from types import MappingProxyType
from typing import Literal, Self

from recipes._base.arguments import plain_name, unique_owner
from recipes._base.instance import Instance
from recipes._base.lifecycle import Openable, Reader
from recipes.client.client import Client
from recipes.client.session import check_ttl
from recipes.client.types import KeyValue
from recipes.discovery.registration import Registration
from recipes.primitives.cache import Cache, CacheView, Changes
from recipes.primitives.keys import GROUPS

_EVENTS: dict[str, Literal["joined", "changed", "left"]] = {"added": "joined", "changed": "changed", "removed": "left"}


@dataclass(frozen=True, slots=True)
class Member:
    """A member of a group.

    Attributes:
        id: Its name, unique in the group.
        data: What it says about itself.
        joined_at: The revision at which it joined: who has the smallest has been there the longest.
    """

    id: str
    data: str
    joined_at: int


@dataclass(frozen=True, slots=True)
class MemberChange:
    """Something that happened in a group.

    Attributes:
        kind: What happened; ``changed`` when a member has new data or joined again after losing its session.
        member: The member as it is now, or was last.
        revision: The revision at which it was seen.
    """

    kind: Literal["joined", "changed", "left"]
    member: Member
    revision: int


class Group:
    """A group of processes that know of each other.

    Args:
        client: The client; groups are below its namespace.
        name: The group's name, without slashes.

    ::

        group = Group(kv, "workers")
        async with group.join("ada", data="4 cores"), group.view() as view:
            print([member.id for member in view.members])
            async for change in view.changes():
                print(change.member.id, change.kind)
    """

    def __init__(self, client: Client, name: str) -> None:
        self.name = plain_name("group", name)
        self._client = client

    def join(self, member: str | None = None, *, data: str = "", ttl: int | timedelta = 10) -> Membership:
        """Return a membership: ``async with`` it, or ``await open()`` and ``close()`` it.

        Args:
            member: This member's name; host, process id and something random by default.
            data: What others are to know about it.
            ttl: Seconds after which it is taken out when its process dies.
        """
        name = unique_owner() if member is None else plain_name("member", member)
        return Membership(self._client, self.name, name, data, ttl, MemberFormat(GROUPS))

    def view(self) -> GroupView:
        """Return a view of the members, kept current in memory: ``async with`` it."""
        return GroupView(self._client, self.name)

    def __repr__(self) -> str:
        return f"Group({self.name!r})"


class Membership(Openable):
    """One member, there until closed; made by ``Group.join``.

    Attributes:
        id: The member's name.
    """

    def __init__(
        self, client: Client, group: str, member: str, data: str, ttl: int | timedelta, format: MemberFormat
    ) -> None:
        ttl = check_ttl(ttl)
        self.id = member
        self._registration = Registration(client, _instance(group, member, data), ttl, format, None, ttl / 3)

    @property
    def data(self) -> str:
        """What others are to know about it."""
        return self._registration.instance.metadata["data"]

    async def update(self, data: str, *, timeout: float | timedelta | None = None) -> None:
        """Change the data, and wait until it is stored.

        Args:
            data: The new data.
            timeout: Seconds to wait; for ever when None. The change stays wished for when they pass.

        Raises:
            TimeoutError: the servers could not be told in time.
        """
        await self._registration.update(metadata={"data": data}, timeout=timeout)

    async def open(self, *, timeout: float | timedelta | None = None) -> Self:
        """Join, and wait until others can see it.

        Raises:
            TimeoutError: it was not in time; nothing is left behind.
            ClientError: the servers refused.
        """
        await self._registration.open(timeout=timeout)
        return self

    async def close(self) -> None:
        """Leave. Runs to its end despite cancellation."""
        await self._registration.close()

    def __repr__(self) -> str:
        return f"Membership({self._registration.instance})"


class GroupView(CacheView):
    """The members of a group, in memory; made by ``Group.view``. Usable while the servers are away.

    ::

        await view.wait_for(lambda view: len(view.members) >= 3)
    """

    def __init__(self, client: Client, group: str) -> None:
        super().__init__(group, Cache(client, MemberFormat(GROUPS).prefix(group)))

    @property
    def members(self) -> tuple[Member, ...]:
        """The members, the one that joined first first."""
        return tuple(sorted(map(_member, self._cache.values()), key=lambda member: (member.joined_at, member.id)))

    def changes(self) -> MemberChanges:
        """Return an async iterator of who joins and leaves from now on.

        A reader that lags is told differences: of a member that came and went unseen it hears nothing.
        """
        return MemberChanges(self._cache.changes())


class MemberChanges(Reader):
    """Who joins and leaves, one at a time: an async iterator made by :meth:`GroupView.changes`."""

    def __init__(self, changes: Changes) -> None:
        self._changes = changes

    async def next(self, *, timeout: float | timedelta | None = None) -> MemberChange:
        """Return the next change.

        Args:
            timeout: Seconds to wait; for ever when None.

        Raises:
            TimeoutError: there was none in time.
            StopAsyncIteration: it was closed, or the view was.
        """
        change = await self._changes.next(timeout=timeout)
        return MemberChange(_EVENTS[change.kind], _member(change.item), change.revision)

    async def __anext__(self) -> MemberChange:
        return await self.next()

    def close(self) -> None:
        """End it; a waiting reader sees its end. May be called again."""
        self._changes.close()


class MemberFormat:
    """How members are written: the :class:`~recipes.formats.Format` of a group.

    Args:
        root: What stands before the group's name in a key.
        after: What stands between the group's name and the member's.
    """

    def __init__(self, root: str, after: str = "/") -> None:
        self._root = root
        self._after = after

    def prefix(self, service: str) -> str:
        return f"{self._root}{service}{self._after}"

    def encode(self, instance: Instance, ttl: int | timedelta) -> bytes | None:
        return instance.metadata["data"].encode()

    def decode(self, service: str, instance_id: str, value: bytes) -> Instance:
        return _instance(service, instance_id, value.decode(errors="replace"))


def _instance(group: str, member: str, data: str) -> Instance:
    if not isinstance(data, str):
        raise TypeError(f"data={data!r}: give text, for example json.dumps(...)")
    return Instance(group, member, member, MappingProxyType({"data": data}))


def _member(item: KeyValue) -> Member:
    return Member(item.key.rpartition("/")[2], item.value.decode(errors="replace"), item.create_revision)
