"""Who waits for which entry, where a whole cluster hardly ever gets to."""

from __future__ import annotations

import pytest

from kvserver import errors
from kvserver.errors import KvError
from kvserver.node.core import leader_calls, log_records
from kvserver.node.core.proposals import PendingProposals, Proposal, decode_batch, encode_batch
from kvserver.node.corruption import CorruptionChecks
from kvserver.proto import rpc_pb2 as pb
from kvserver.raft import ConfChange, ConfChangeSingle, ConfChangeType, Entry
from tests.kvserver.node.cluster import Cluster
from tests.kvserver.node.shell import Ticket

FIRST: Proposal = (log_records.PUT + b"first", None, None, 0)


SECOND: Proposal = (log_records.PUT + b"second", None, None, 0)


def test_pending_proposals_at_the_same_log_index_are_told_apart_by_their_term() -> None:
    proposals = PendingProposals(1)
    proposals.own[102] = FIRST
    proposals.deposed(5)
    # The member has become leader again, after another leader overwrote its first entry at this index.
    proposals.own[102] = SECOND
    proposals.deposed(7)
    assert proposals.find(Entry(5, 102, 0, b"")) is FIRST
    proposals.passed(8)
    assert list(proposals.waiting) == [SECOND]
    assert len(proposals) == 1


@pytest.mark.parametrize("kind", [log_records.FORWARDED, log_records.CLUSTER_VERSION, b"\x3f"])
def test_forwarded_proposal_of_an_unsupported_entry_type_is_rejected_when_decoded(kind: bytes) -> None:
    batch = encode_batch(3, [log_records.FORWARDED + bytes(16) + kind + b"request"])
    with pytest.raises(errors.NotCapableError):
        decode_batch(batch)


@pytest.mark.parametrize(
    ("kind", "payload"),
    [
        (leader_calls.PROPOSE, b"\xff"),
        (leader_calls.LEASE_TIME_TO_LIVE, b"\xff"),
        (leader_calls.MEMBER_CHANGE, b"\xff"),
        (
            leader_calls.MEMBER_CHANGE,
            ConfChange((ConfChangeSingle(ConfChangeType.ADD_NODE, 4),), context=b"\xff").encode(),
        ),
        (leader_calls.HASH, b"\xff"),
    ],
)
def test_leader_rejects_a_malformed_peer_rpc_and_keeps_serving_writes(kind: int, payload: bytes) -> None:
    cluster = Cluster()
    leader = cluster.elect()
    CorruptionChecks(leader.engine, 1)
    ticket = Ticket(leader)
    leader.engine.answer(9, kind, payload, ticket)
    assert isinstance(ticket.result, KvError)
    put = leader.put(b"k")
    cluster.see_through(put)
    assert put.answer(pb.PutResponse)
