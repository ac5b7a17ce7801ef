"""Corruption checks: the members' states at one revision are hashed, and the hashes compared.

Members apply the same log, so equal revisions mean equal bytes. If the hashes differ, a disk, a memory or a program is
at fault, and a client gets answers that depend on the member it asks. The leader compares from time to time
(``--corrupt-check-time``, and after compactions with ``--compact-hash-check``) and raises the alarm CORRUPT, which
stops all reading and writing of keys until an operator has replaced the member that the alarm names. With
``--initial-corrupt-check`` a member compares itself with the others before it serves.

A member that does not answer is left out. The members in the minority are the corrupt ones. Without a majority nobody
can tell which members are corrupt, and the alarm names member 0, as etcd's does. Learners are judged, but count towards
a majority only beside a single voter: they begin as copies of the leader, with whatever damage it has.
"""

from __future__ import annotations

import asyncio
import logging
import struct
from collections import Counter, defaultdict
from collections.abc import Collection, Generator, Mapping

from kvserver import limits
from kvserver.errors import KvError, StartupError
from kvserver.node.core import leader_calls, log_records
from kvserver.node.core.engine import Engine
from kvserver.node.core.transport import Done, Result
from kvserver.node.service import outcome
from kvserver.proto.rpc_pb2 import CORRUPT, AlarmRequest

log = logging.getLogger(__name__)

UNKNOWN = 0
"""Stands for a corrupt member when nobody can tell which."""

_HASH = struct.Struct(">Iqq")
_REVISION = struct.Struct(">q")

Hash = tuple[int, int, int]
"""A hash, the revision hashed, and the compact revision that it depends on."""


def find_corrupt(hashes: Mapping[int, Hash], learners: Collection[int] = ()) -> set[int]:
    """Return the members that differ from the majority.

    Args:
        hashes: by member, all asked for the same revision: a member that hashed an older one lacks what the others
            have. Only hashes with equal compact revisions can be compared.
        learners: the members without a vote.

    Returns:
        The corrupt members; with :data:`UNKNOWN` in it where there is no majority.
    """
    groups: defaultdict[int, dict[int, tuple[int, int]]] = defaultdict(dict)
    for member_id, (*state, compact_revision) in hashes.items():
        groups[compact_revision][member_id] = (state[0], state[1])
    corrupt: set[int] = set()
    for group in groups.values():
        voting = [state for member_id, state in group.items() if member_id not in learners]
        witnesses = voting if len(voting) > 1 else group.values()
        value, count = Counter(witnesses).most_common(1)[0]
        if 2 * count > len(witnesses):
            corrupt |= {member_id for member_id, other in group.items() if other != value}
        else:
            corrupt.add(UNKNOWN)
    return corrupt


class CorruptionChecks:
    """Compares this member with the others, and answers the members that compare themselves with this one.

    Args:
        engine: the member.
        timeout_seconds: how long another member may take for its hash.
    """

    def __init__(self, engine: Engine, timeout_seconds: float) -> None:
        self._engine = engine
        self._timeout_seconds = timeout_seconds
        engine.register_call(leader_calls.HASH, self._answer)

    async def check_before_serving(self) -> None:
        """Compare this member with the others.

        Raises:
            StartupError: it holds something else than they do.
        """
        hashes = await self._collect()
        corrupt = find_corrupt(hashes, self._engine.machine.conf_state.learners)
        own = self._engine.member_id
        if own in corrupt or UNKNOWN in corrupt:
            raise StartupError(
                f"found data inconsistency with peers: member {own:x} does not hold what the others do "
                f"({_described(hashes)}); its --data-dir is corrupt: 'member remove' it, remove the directory, 'member "
                "add' it and start it with --initial-cluster-state=existing"
            )
        if corrupt:
            log.error("other members are corrupt: %s", ", ".join(f"{member:x}" for member in sorted(corrupt)))
        log.info("hashes of %d members are equal to this one's", len(hashes) - len(corrupt) - 1)

    async def watch(self, interval_seconds: float, compaction_interval_seconds: float) -> None:
        """Compare again and again while this member leads, for as long as it runs.

        Args:
            interval_seconds: pause between comparisons; 0 for none.
            compaction_interval_seconds: pause between looks for a compaction to compare after; 0 for none.
        """
        async with asyncio.TaskGroup() as tasks:
            if interval_seconds:
                tasks.create_task(self._watch(interval_seconds, after_compactions=False))
            if compaction_interval_seconds:
                tasks.create_task(self._watch(compaction_interval_seconds, after_compactions=True))

    async def _watch(self, pause_seconds: float, *, after_compactions: bool) -> None:
        machine = self._engine.machine
        seen = machine.store.compact_revision
        while True:
            await asyncio.sleep(pause_seconds)
            compact_revision = machine.store.compact_revision
            if after_compactions and compact_revision == seen:
                continue
            seen = compact_revision
            if self._engine.is_leader and not machine.corrupt:
                try:
                    await self.check()
                except KvError as error:
                    log.warning("the members' hashes were not compared: %s", error)

    async def check(self) -> set[int]:
        """Compare all members, and raise the alarm for those that differ; return those members."""
        for _ in range(limits.CORRUPTION_ATTEMPTS_MAX):
            hashes = await self._collect()
            corrupt = find_corrupt(hashes, self._engine.machine.conf_state.learners)
            if UNKNOWN not in corrupt or len(hashes) == len(self._engine.machine.membership.members()):
                break
            await asyncio.sleep(limits.CORRUPTION_RETRY_SECONDS)  # members that did not answer may decide it
        for member_id in sorted(corrupt):
            log.critical(
                "found hash mismatch: %s differs from the others (%s)",
                f"member {member_id:x}" if member_id else "some member",
                _described(hashes),
            )
            request = AlarmRequest(action=AlarmRequest.ACTIVATE, memberID=member_id, alarm=CORRUPT)
            kind = self._engine.machine.as_cluster(log_records.ALARM)
            self._engine.propose(kind, request.SerializeToString(), request, None)
        return corrupt

    async def _collect(self) -> dict[int, Hash]:
        """Ask all members for their hash at the current revision; those that do not answer are left out.

        Raises:
            KvError: this member itself cannot tell.
        """
        engine = self._engine
        question = _REVISION.pack(await self._current_revision())
        members = [member.member_id for member in engine.machine.membership.members()]
        asked = {member_id: asyncio.ensure_future(outcome(self._ask, member_id, question)) for member_id in members}
        try:
            await asyncio.wait(asked.values(), timeout=self._timeout_seconds)
            hashes = {}
            for member_id, answer in asked.items():
                if answer.done() and answer.exception() is None:
                    hashes[member_id] = _HASH.unpack(answer.result())
                else:
                    log.info("member %x did not tell its hash", member_id)
            return hashes
        finally:
            for answer in asked.values():
                answer.cancel()

    async def _current_revision(self) -> int:
        await outcome(self._read)
        return self._engine.machine.store.revision

    def _read(self, done: Done) -> None:
        self._engine.read(lambda error: done(b"" if error is None else error))

    def _ask(self, member_id: int, question: bytes, done: Done) -> None:
        if member_id == self._engine.member_id:
            self._answer(question, done)
        else:
            self._engine.transport.call(member_id, leader_calls.HASH, question, done)

    def _answer(self, payload: bytes, done: Done) -> None:
        """Give ``done`` this member's hash at a revision, once it is as far as the others."""
        (revision,) = _REVISION.unpack(payload)

        def steps() -> Generator[None, None, bytes]:
            store = self._engine.machine.store
            # (The current revision has a hash even if everything before it is compacted away.)
            at = 0 if revision >= store.revision else revision
            value, compact_revision, hashed = yield from store.hash_kv_slices(at)
            return _HASH.pack(value, hashed, compact_revision)

        def ready(result: Result) -> None:
            if isinstance(result, KvError):
                done(result)
            else:
                self._engine.add_job(steps(), done)

        self._read(ready)


def _described(hashes: Mapping[int, Hash]) -> str:
    listed = sorted(hashes.items())
    return ", ".join(f"{member_id:x}: {value:08x} at revision {revision}" for member_id, (value, revision, _) in listed)
