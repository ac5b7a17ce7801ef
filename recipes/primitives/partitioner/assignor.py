"""Assigns partitions to the members of a group. The leader computes and stores the assignment.

Every member campaigns for leadership. The leader watches the membership and rebalances when a member joins or leaves.
It stores an :class:`Assignment` as JSON: ``{"generation": 3, "members": {"ada": [0, 1], ...}}``. The write is guarded
by the leadership, so a leader that was paused and replaced cannot overwrite its successor's assignment.

A leader with a blocked event loop keeps its lease, and a dead leader keeps it until the TTL. So the other members check
the assignment after a delay, and correct it if necessary. They write only if no member has joined since they read the
list; a member that left meanwhile triggers another check.

Joining, leaving and handover belong in :mod:`recipes.primitives.partitioner.partitioner`.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from types import MappingProxyType

from recipes._base.loggers import get_logger
from recipes._core.first_write import create_key
from recipes._core.prefix_mirror import Mirror
from recipes.client.client import Client
from recipes.client.key_ranges import to_bytes
from recipes.client.retry import Retry
from recipes.client.session import Session
from recipes.client.txn import Compare, ModRevision, Put
from recipes.client.types import TxnResult
from recipes.errors import ClientError, SessionLostError
from recipes.locks.election import Election, Leadership
from recipes.primitives.keys import ASSIGNMENT, LEADER, MEMBERS

logger = get_logger("recipes.partitioner.dealer")

FALLBACK_SECONDS = 2.0
"""How long other members wait for the leader to rebalance before they do so themselves."""


@dataclass(frozen=True, slots=True)
class Assignment:
    """The partitions assigned to each member.

    Attributes:
        generation: Increases with each rebalance.
        members: The sorted partitions of each member, including members that have none.
    """

    generation: int = 0
    members: Mapping[str, tuple[int, ...]] = field(default_factory=lambda: MappingProxyType({}))

    def of(self, member: str) -> frozenset[int]:
        """Return the partitions of a member."""
        return frozenset(self.members.get(member, ()))

    def encode(self) -> bytes:
        """Return the assignment as JSON."""
        members = {member: list(numbers) for member, numbers in self.members.items()}
        return json.dumps({"generation": self.generation, "members": members}, sort_keys=True).encode()

    @classmethod
    def decode(cls, record: bytes) -> Assignment:
        """Parse a stored assignment.

        Raises:
            ValueError: the record is invalid.
        """
        parsed = json.loads(record)
        try:
            members = {str(member): tuple(map(int, numbers)) for member, numbers in parsed["members"].items()}
            return cls(int(parsed["generation"]), MappingProxyType(members))
        except (KeyError, TypeError, AttributeError) as error:
            raise ValueError(f"invalid partition assignment: {record[:80]!r} ({error!r})") from error


def rebalance(before: Assignment, members: Iterable[str], partitions: int) -> Assignment:
    """Assign partitions evenly, moving as few as possible (sticky assignment).

    Partition counts differ by at most one. A member with at most its share keeps all its partitions; a member with more
    keeps the lowest. Returns ``before`` itself if nothing changes.

    Args:
        before: The current assignment.
        members: The live members.
        partitions: The number of partitions.

    >>> two = rebalance(Assignment(), ["ada", "bob"], 5)
    >>> dict(two.members)
    {'ada': (0, 1, 2), 'bob': (3, 4)}
    >>> dict(rebalance(two, ["ada", "bob", "cy"], 5).members)
    {'ada': (0, 1), 'bob': (3, 4), 'cy': (2,)}
    """
    # Members with the most partitions come first, so that the larger shares cause no moves.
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
    assigned = {member: tuple(sorted(kept[member])) for member in sorted(kept)}
    if assigned == dict(before.members):
        return before
    return Assignment(before.generation + 1, MappingProxyType(assigned))


class Assignor:
    """Campaigns for leadership on behalf of one member, and rebalances while it leads.

    Args:
        client: The client.
        name: The group's name.
        base: The group's key prefix.
        partitions: The number of partitions.
        settle: Seconds to wait for further membership changes before rebalancing.
        on_failed: Called if the server rejects the membership watch.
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
                await self._on_changes(self._settle, partial(self._rebalance_as_leader, leadership))
            except SessionLostError:  # if the session is alive, only the leader key was deleted
                session.check()
            finally:
                await leadership.resign()

    async def run_fallback(self, member: str) -> None:
        """Rebalance whenever the leader has not done so in time."""
        await self._on_changes(self._settle + FALLBACK_SECONDS, partial(self._rebalance_as_fallback, member))

    async def _rebalance_as_leader(self, leadership: Leadership, members: list[str]) -> None:
        while not await self._rebalance(members, leadership.guard()):
            leadership.check()

    async def _rebalance_as_fallback(self, member: str, _: list[str]) -> None:
        prefix = self._base + MEMBERS
        while True:
            found = await self._client.range(prefix, prefix=True, keys_only=True)
            members = [item.key.removeprefix(prefix) for item in found]
            none_joined = ModRevision(prefix, prefix=True) < found.revision + 1
            if member not in members or await self._rebalance(members, none_joined):
                return

    async def _on_changes(self, delay: float, act: Callable[[list[str]], Awaitable[None]]) -> None:
        """Call ``act(members)`` ``delay`` seconds after startup and after each membership change."""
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

    async def _rebalance(self, members: list[str], guard: Compare) -> bool:
        """Store a new assignment if one is needed. Return False if a txn condition failed."""
        key = self._base + ASSIGNMENT
        item = await self._client.get(key)
        before = Assignment()
        if item is not None:
            try:
                before = Assignment.decode(item.value)
            except ValueError as error:
                logger.error("group %r: %s; rebalancing from scratch", self._name, error)
        after = rebalance(before, members, self._partitions)
        if after is before:
            return True
        # The revision check keeps a delayed attempt from overwriting a newer assignment.
        seen = 0 if item is None else item.mod_revision
        record = after.encode()

        def commit(extra: Sequence[Put] = ()) -> Awaitable[TxnResult]:
            return self._client.txn(when=[guard, ModRevision(key) == seen], then=[Put(key, record), *extra])

        result = await (commit() if seen else create_key(self._client, key, len(record), commit))
        if result:
            logger.info("group %r: generation %d for %d members", self._name, after.generation, len(members))
        return result.succeeded
