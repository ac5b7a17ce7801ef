"""Members in disorder: messages lost, repeated and reordered, members cut off and crashed, all by a seed.

What must hold: a write that was answered is there, on all members; none is applied twice; a linearizable read is never
older than what was answered before it began; all members come to hold the same.
"""

from __future__ import annotations

from random import Random

import pytest

from kvserver import limits
from kvserver.errors import KvError
from kvserver.proto import rpc_pb2 as pb
from tests.kvserver.node.cluster import Cluster
from tests.kvserver.node.shell import Shell, Ticket

pytestmark = pytest.mark.guarantee


class History:
    """What clients saw."""

    def __init__(self) -> None:
        self.writes: dict[bytes, Ticket] = {}
        self.newest = 0
        """The highest revision that was answered."""
        self.reads = 0

    def write(self, shell: Shell) -> None:
        """Write a key of its own: its version tells how often that was applied."""
        key = b"%d" % len(self.writes)
        self.writes[key] = shell.put(key)

    def read(self, shell: Shell) -> None:
        """Read, and check that what was answered before is seen."""
        self.look()
        newest = self.newest

        def ready(error: KvError | None) -> None:
            if error is None:
                self.reads += 1
                assert shell.machine.store.revision >= newest, "a stale read"

        shell.engine.read(ready)

    def look(self) -> None:
        """Take note of new answers."""
        for ticket in self.writes.values():
            if ticket.done and isinstance(ticket.result, bytes):
                self.newest = max(self.newest, pb.PutResponse.FromString(ticket.result).header.revision)

    def check(self, shell: Shell) -> int:
        """Check a member's state; answer how many writes succeeded."""
        succeeded = 0
        for key, ticket in self.writes.items():
            answer = pb.RangeResponse.FromString(shell.machine.range(pb.RangeRequest(key=key)))
            if ticket.done and isinstance(ticket.result, bytes):
                succeeded += 1
                assert answer.kvs, f"{key!r} was answered and is lost"
                revision = pb.PutResponse.FromString(ticket.result).header.revision
                assert answer.kvs[0].mod_revision == revision
            assert not answer.kvs or answer.kvs[0].version == 1, f"{key!r} was applied twice"
        return succeeded


@pytest.mark.parametrize("seed", range(12))
@pytest.mark.slow
def test_acknowledged_writes_are_applied_exactly_once_under_random_faults(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Keep the log short, so that a lagging member needs a snapshot.
    monkeypatch.setattr(limits, "RAFT_LOG_SLACK_ENTRIES", 5)
    # Make deletions and the loading of snapshots take many steps, so that other events happen between the steps.
    monkeypatch.setattr("kvserver.node.core.state_machine.APPLY_KEYS_AT_ONCE", 1)
    monkeypatch.setattr("kvserver.mvcc.store.SLICE_KEYS", 2)
    monkeypatch.setattr("kvserver.mvcc.snapshot.BLOCK_BYTES", 200)
    rng = Random(seed)
    cluster = Cluster(
        size=rng.choice((3, 3, 5)), seed=seed, snapshot_count=rng.choice((30, 1_000_000)), snapshot_catchup_entries=5
    )
    history = History()
    cluster.elect()
    cluster.loss = rng.choice((0.0, 0.02, 0.2))
    cluster.repetition = rng.choice((0.0, 0.1, 0.4))
    cluster.reorder = rng.random() < 0.5
    for _ in range(1500):
        shell = cluster.members[rng.choice(cluster.founders)]
        action = rng.random()
        if action < 0.10:
            history.write(shell)
        elif action < 0.115:
            shell.put(b"z%d" % rng.randrange(10))
        elif action < 0.12:
            shell.propose(pb.DeleteRangeRequest(key=b"z", range_end=b"{"))
        elif action < 0.16:
            history.read(shell)
        elif action < 0.5:
            shell.turn()
        elif action < 0.65:
            shell.written()
        elif action < 0.68:
            shell.saved()
            # Run a random number of background steps in a row, without a turn of the engine between them.
            for _ in range(rng.randrange(20)):
                shell.engine.work()
        elif action < 0.92:
            cluster.deliver(rng.randrange(1, 8))
        elif action < 0.982:
            for one in cluster.members.values():
                one.ticks(settled=False)
        elif action < 0.99:
            leaders = [one.member_id for one in cluster.members.values() if one.engine.is_leader]
            cluster.isolate(rng.choice([shell.member_id, *leaders]))
        elif action < 0.998:
            cluster.heal()
            if rng.random() < 0.5:
                cluster.lose_calls()
        else:
            cluster.crash(shell.member_id)
    cluster.heal()
    cluster.loss = cluster.repetition = 0.0
    cluster.lose_calls()
    cluster.elect()
    last = cluster.members[1].put(b"last")
    cluster.see_through(last)
    cluster.tick(cluster.members[1].engine.settings.request_timeout_ticks)
    cluster.check_equal()
    alive = cluster.members.values()
    assert all(ticket.done for ticket in history.writes.values() if ticket.shell in alive)
    assert history.check(cluster.members[1])
