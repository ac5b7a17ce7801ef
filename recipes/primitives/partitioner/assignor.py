"""Which member of a group is to have which partition: the member that leads decides, and writes it down.

Every member stands for leader. The leader sees who is there, and deals anew when somebody comes or goes. What it writes
is an :class:`Assignment`, JSON that people can read: ``{"generation": 3, "members": {"ada": [0, 1], ...}}``. It writes
under the leadership's guard, so a leader that was paused and replaced cannot undo what its successor wrote.

A leader whose loop is blocked keeps its lease, and a dead one keeps it for a while. So the other members check the
assignment a little later, and correct it themselves if necessary. They write only if no member has joined since they
read the list; one that left meanwhile causes another check.

What must not live here: how members join, leave and hand over (:mod:`recipes.primitives.partitioner.partitioner`, which
also lists the keys).
"""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass, field
from functools import partial
from types import MappingProxyType

from recipes._core.prefix_mirror import Mirror
from recipes.client.client import Client
from recipes.client.key_ranges import to_bytes
from recipes.client.retry import Retry
from recipes.client.session import Session
from recipes.client.txn import Compare, ModRevision, Put
from recipes.errors import ClientError, SessionLostError
from recipes.locks.election import Election, Leadership
from recipes.primitives.keys import ASSIGNMENT, LEADER, MEMBERS

logger = logging.getLogger("recipes.partitioner.dealer")

STAND_IN_SECONDS = 2.0
"""How long the other members leave a change of membership to the leader."""


@dataclass(frozen=True, slots=True)
class Assignment:
    """Which member is to have which partitions.

    Attributes:
        generation: Grows with each assignment.
        members: The partitions of each member, in order; also members that got none.
    """

    generation: int = 0
    members: Mapping[str, tuple[int, ...]] = field(default_factory=lambda: MappingProxyType({}))

    def of(self, member: str) -> frozenset[int]:
        """Return the partitions of a member."""
        return frozenset(self.members.get(member, ()))

    def encode(self) -> bytes:
        """Return the record."""
        members = {member: list(numbers) for member, numbers in self.members.items()}
        return json.dumps({"generation": self.generation, "members": members}, sort_keys=True).encode()

    @classmethod
    def decode(cls, record: bytes) -> Assignment:
        """Read a record.

        Raises:
            ValueError: the record is no assignment.
        """
        parsed = json.loads(record)
        try:
            members = {str(member): tuple(map(int, numbers)) for member, numbers in parsed["members"].items()}
            return cls(int(parsed["generation"]), MappingProxyType(members))
        except (KeyError, TypeError, AttributeError) as error:
            raise ValueError(f"no assignment of partitions: {record[:80]!r} ({error!r})") from error


def deal(before: Assignment, members: Iterable[str], partitions: int) -> Assignment:
    """Deal partitions evenly, moving as few as possible.

    Nobody has more than one partition more than anybody else. Whoever has at most its share keeps all of it; who has
    more keeps the first ones. Returns ``before`` itself when nothing is to change.

    Args:
        before: How they are dealt now.
        members: Who is there.
        partitions: How many partitions there are.

    >>> two = deal(Assignment(), ["ada", "bob"], 5)
    >>> dict(two.members)
    {'ada': (0, 1, 2), 'bob': (3, 4)}
    >>> dict(deal(two, ["ada", "bob", "cy"], 5).members)
    {'ada': (0, 1), 'bob': (3, 4), 'cy': (2,)}
    """
    # Those with the most come first, so that the shares that are larger by one go where they move nothing.
    names = sorted(set(members), key=lambda member: (-len(before.members.get(member, ())), member))
    if not names:
        return before
    share, larger = divmod(partitions, len(names))
    taken: set[int] = set()
    kept: dict[str, list[int]] = {}
    for place, member in enumerate(names):
        size = share + (place < larger)
        mine = [number for number in sorted(before.of(member)) if number < partitions and number not in taken][:size]
        taken.update(mine)
        kept[member] = mine
    free = iter([number for number in range(partitions) if number not in taken])
    for place, member in enumerate(names):
        size = share + (place < larger)
        kept[member] += [next(free) for _ in range(size - len(kept[member]))]
    dealt = {member: tuple(sorted(kept[member])) for member in sorted(kept)}
    if dealt == dict(before.members):
        return before
    return Assignment(before.generation + 1, MappingProxyType(dealt))


class Dealer:
    """A member's part in dealing partitions: it stands for leader, and deals for as long as it leads.

    Args:
        client: The client.
        name: The group's name.
        base: What the group's keys begin with.
        partitions: How many partitions there are.
        settle: Seconds to wait for more members to come or go before dealing anew.
        on_failed: Told when the servers refuse to tell who is there.
    """

    def __init__(
        self,
        client: Client,
        name: str,
        base: str,
        partitions: int,
        settle: float,
        on_failed: Callable[[ClientError], None],
    ) -> None:
        self._client = client
        self._name = name
        self._base = base
        self._partitions = partitions
        self._settle = settle
        self._on_failed = on_failed

    async def lead(self, session: Session, member: str) -> None:
        """Lead whenever elected, as long as the session lives."""
        election = Election(self._client, self._base + LEADER, session=session)
        while True:
            leadership = await election.campaign(member)
            try:
                await self._on_changes(self._settle, partial(self._deal_as_leader, leadership))
            except SessionLostError:  # only the leadership, if the session still lives: somebody deleted its key
                session.check()
            finally:
                await leadership.resign()

    async def stand_in(self, member: str) -> None:
        """Deal whenever the leader has not done so in time."""
        await self._on_changes(self._settle + STAND_IN_SECONDS, partial(self._deal_as_stand_in, member))

    async def _deal_as_leader(self, leadership: Leadership, members: list[str]) -> None:
        while not await self._deal(members, leadership.guard()):
            leadership.check()

    async def _deal_as_stand_in(self, member: str, _: list[str]) -> None:
        prefix = self._base + MEMBERS
        while True:
            found = await self._client.range(prefix, prefix=True, keys_only=True)
            members = [item.key.removeprefix(prefix) for item in found]
            none_joined = ModRevision(prefix, prefix=True) < found.revision + 1
            if member not in members or await self._deal(members, none_joined):
                return

    async def _on_changes(self, delay: float, act: Callable[[list[str]], Awaitable[None]]) -> None:
        """Call ``act(members)`` some time after the beginning, and after a member comes or goes."""
        changed = asyncio.Event()
        prefix = to_bytes(self._base + MEMBERS)
        cut = len(self._client.namespace) + len(prefix)
        members = Mirror(
            self._client, prefix, on_change=lambda _: changed.set(), on_failed=self._on_failed, resumes=False
        )
        retry = Retry(logger, f"group {self._name!r}")
        try:
            while True:
                try:
                    if not members.revision:
                        await members.start()
                    await changed.wait()
                    await asyncio.sleep(delay)
                    changed.clear()
                    await act([key[cut:].decode() for key in members.state])
                    retry.reset()
                except ClientError as error:
                    changed.set()
                    await retry.after(error)
        finally:
            await members.close()

    async def _deal(self, members: list[str], guard: Compare) -> bool:
        """Write an assignment for the members, if another one is needed; return False if a condition failed."""
        key = self._base + ASSIGNMENT
        item = await self._client.get(key)
        before = Assignment()
        if item is not None:
            try:
                before = Assignment.decode(item.value)
            except ValueError as error:
                logger.error("group %r: %s; dealing from scratch", self._name, error)
        after = deal(before, members, self._partitions)
        if after is before:
            return True
        # The condition on the revision keeps an attempt whose answer was lost from arriving after a newer one.
        seen = 0 if item is None else item.mod_revision
        result = await self._client.txn(when=[guard, ModRevision(key) == seen], then=[Put(key, after.encode())])
        if result:
            logger.info("group %r: generation %d for %d members", self._name, after.generation, len(members))
        return result.succeeded
