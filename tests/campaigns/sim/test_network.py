"""The simulated network checks each acknowledgement against its sender's disk."""

from __future__ import annotations

import pytest

from kvserver.raft import Entry, EntryType, Message, MessageType
from tests.campaigns.sim.cluster import Cluster
from tests.campaigns.sim.options import Options

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("index", "term", "is_violation"),
    [(1, 3, False), (1, 4, False), (2, 3, True), (1, 2, True)],
    ids=["written", "written in an earlier term", "not written", "overwritten"],
)
def test_acknowledged_entry_must_be_on_the_disk(index: int, term: int, is_violation: bool) -> None:
    cluster = Cluster(0, Options())
    follower, leader, _ = cluster.hosts
    follower.start()
    assert follower.process is not None
    follower.disk.write_entries([Entry(3, 1, EntryType.NORMAL, b"")])
    response = Message(MessageType.APPEND_RESPONSE, leader.member_id, follower.member_id, term, index=index)
    follower.process.engine.transport.send([response])
    assert (cluster.world.violation is not None) == is_violation
