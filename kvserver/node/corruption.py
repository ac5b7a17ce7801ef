"""Corruption checks: compare the members' state hashes at one revision.

Members apply the same log, so their states are identical at the same revision. A mismatch means a disk, memory or
software fault, and clients get different results from different members. The leader compares hashes periodically
(``--corrupt-check-time``, and after compactions with ``--compact-hash-check``). On a mismatch it raises the CORRUPT
alarm, which blocks all key reads and writes until an operator replaces the member named in the alarm. With
``--initial-corrupt-check``, a member compares itself with its peers before it serves.

Members that do not respond are skipped, and the minority is considered corrupt. Without a majority the alarm names
member 0, as in etcd. Learners are checked, but count towards the majority only if there is a single voter, because they
start as copies of the leader, including any corruption.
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
"""The member id reported when the corrupt member cannot be identified."""

_HASH = struct.Struct(">Iqq")
_REVISION = struct.Struct(">q")

Hash = tuple[int, int, int]
"""The hash, the revision that was hashed, and the compact revision that the hash depends on."""


def find_corrupt(hashes: Mapping[int, Hash], learners: Collection[int] = ()) -> set[int]:
    """Return the members that differ from the majority.

    Args:
        hashes: by member, all requested at the same revision, so a member that hashed an older one is missing data.
            Only hashes with the same compact revision are compared.
        learners: the non-voting members.

    Returns:
        The corrupt members, including :data:`UNKNOWN` if there is no majority.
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
    """Compares this member's hash with its peers', and serves their hash requests.

    Args:
        engine: the member's engine.
        timeout_seconds: how long to wait for a peer's hash.
    """

    def __init__(self, engine: Engine, timeout_seconds: float) -> None:
        self._engine = engine
        self._timeout_seconds = timeout_seconds
        engine.register_call(leader_calls.HASH, self._answer)

    async def check_before_serving(self) -> None:
        """Compare this member with its peers.

        Raises:
            StartupError: this member's data differs from theirs.
        """
        hashes = await self._collect()
        corrupt = find_corrupt(hashes, self._engine.machine.conf_state.learners)
        own = self._engine.member_id
        if own in corrupt or UNKNOWN in corrupt:
            raise StartupError(
                f"the members' hashes disagree: member {own:x} differs from the others "
                f"({_described(hashes)}); its --data-dir is corrupt: 'member remove' it, remove the "
                "directory, 'member add' it and start it with --initial-cluster-state=existing"
            )
        if corrupt:
            log.error("other members are corrupt: %s", ", ".join(f"{member:x}" for member in sorted(corrupt)))
        log.info("the hashes of %d other members match this member's", len(hashes) - len(corrupt) - 1)

    async def watch(self, interval_seconds: float, compaction_interval_seconds: float) -> None:
        """Run the periodic checks while this member is the leader, until cancelled.

        Args:
            interval_seconds: the interval between checks; 0 disables them.
            compaction_interval_seconds: how often to poll for a compaction and check after it; 0 disables this.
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
                    log.warning("could not compare the members' hashes: %s", error)

    async def check(self) -> set[int]:
        """Compare all members, raise the alarm for those that differ, and return them."""
        for _ in range(limits.CORRUPTION_ATTEMPTS_MAX):
            hashes = await self._collect()
            corrupt = find_corrupt(hashes, self._engine.machine.conf_state.learners)
            are_comparable = len({compact_revision for _, _, compact_revision in hashes.values()}) == 1
            if UNKNOWN not in corrupt or (
                are_comparable and len(hashes) == len(self._engine.machine.membership.members())
            ):
                break
            # The hashes do not show which member is corrupt. Retry, because a member that did not respond or was
            # compacting may break the tie.
            await asyncio.sleep(limits.CORRUPTION_RETRY_SECONDS)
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
        """Collect every member's hash at the current revision, skipping members that do not respond.

        Raises:
            KvError: the current revision could not be read.
        """
        engine = self._engine
        await outcome(self._read)
        question = _REVISION.pack(engine.machine.store.revision)
        members = [member.member_id for member in engine.machine.membership.members()]
        asked = {member_id: asyncio.ensure_future(outcome(self._ask, member_id, question)) for member_id in members}
        try:
            await asyncio.wait(asked.values(), timeout=self._timeout_seconds)
            hashes = {}
            for member_id, answer in asked.items():
                if answer.done() and answer.exception() is None:
                    hashes[member_id] = _HASH.unpack(answer.result())
                else:
                    log.info("member %x did not report its hash", member_id)
            return hashes
        finally:
            for answer in asked.values():
                answer.cancel()

    def _read(self, done: Done) -> None:
        self._engine.read(lambda error: done(b"" if error is None else error))

    def _ask(self, member_id: int, question: bytes, done: Done) -> None:
        if member_id == self._engine.member_id:
            self._answer(question, done)
        else:
            self._engine.transport.call(member_id, leader_calls.HASH, question, done)

    def _answer(self, payload: bytes, done: Done) -> None:
        """Catch up with the leader, then pass this member's hash at the requested revision to ``done``."""
        (revision,) = _REVISION.unpack(payload)

        def steps() -> Generator[None, None, bytes]:
            store = self._engine.machine.store
            # The current revision can be hashed even if all history is compacted.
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
