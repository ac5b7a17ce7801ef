"""The order of a member's turns, where it matters that something happens in the middle of something else."""

from __future__ import annotations

from collections.abc import Generator, Mapping, Sequence

import pytest

from kvserver.config import Config
from kvserver.node.core import log_records
from kvserver.node.core.membership import Member as ClusterMember
from kvserver.node.core.membership import addition
from kvserver.node.core.transport import NullTransport
from kvserver.node.shell.driver import Driver
from kvserver.proto.rpc_pb2 import PutRequest
from kvserver.raft import Entry, Message, MessageType
from tests.campaigns.faults.checker import Put, Request
from tests.campaigns.faults.member import Member
from tests.support import member as support
from tests.support.simfs import SimFileSystem


def test_removed_member_is_ready_to_stop_only_after_its_pending_wal_write_finishes() -> None:
    member = Member(SimFileSystem(), quick=0)
    member.settle()
    member.propose(Request((Put(b"a", b"1"),)), lambda result: None)
    member.turn()
    driver = member.driver
    assert not driver.is_idle
    driver.end_removed()
    assert not driver.is_idle, "its stop has to wait for the write"
    assert member.finish_write()
    assert driver.is_idle


def test_put_during_a_long_read_completes_before_the_next_slice_of_that_read() -> None:
    member = support.Member(SimFileSystem(), Config(data_dir="/data"), quick=1.0)
    member.settle()
    done: list[object] = []

    def slices() -> Generator[None, None, bytes]:
        for _ in range(3):
            done.append("slice")
            yield
        return b"read"

    member.engine.add_job(slices(), done.append)
    member.turn()
    assert member.work()
    put = PutRequest(key=b"k")
    member.engine.propose(log_records.PUT, put.SerializeToString(), put, lambda result: done.append("put"))
    assert member.work()
    assert done == ["slice", "put", "slice"]
    member.settle()
    assert done == ["slice", "put", "slice", "slice", b"read"]


class _Witness(NullTransport):
    """A network that notes which member would come back if the power went at the moment that it is used."""

    def __init__(self, fs: SimFileSystem) -> None:
        self._fs = fs
        self.sent: list[tuple[Message, Member]] = []
        self.peers: list[tuple[Mapping[int, tuple[str, ...]], Member]] = []

    def _survivor(self) -> Member:
        return Member(SimFileSystem(self._fs.disk.after([])))

    def set_peers(self, peers: Mapping[int, tuple[str, ...]]) -> None:
        self.peers.append((peers, self._survivor()))

    def send(self, messages: Sequence[Message]) -> None:
        self.sent += [(message, self._survivor()) for message in messages]


@pytest.mark.parametrize("kind", [MessageType.VOTE, MessageType.APPEND])
def test_sole_member_persists_a_vote_or_append_from_a_removed_member_before_acknowledging_it(kind: MessageType) -> None:
    """One that was removed and does not know it yet may win an election with that vote, or commit with that answer."""
    member = Member(SimFileSystem(), quick=1)
    member.settle()
    engine = member.engine
    assert engine.is_alone
    engine.transport = network = _Witness(member.fs)
    raft = engine.raft
    last, term = raft.last_index(), raft.term + 1
    entries = [Entry(term, last + 1, 0, b"")] if kind is MessageType.APPEND else []
    member.driver.step([Message(kind, raft.id, 99, term, index=last, log_term=term - 1, entries=entries, force=True)])
    ((answer, survivor),) = network.sent
    assert not answer.reject
    assert survivor.engine.raft.term == term
    if kind is MessageType.VOTE:
        assert survivor.engine.raft.vote == 99
    else:
        assert answer.index == survivor.engine.raft.last_index() == last + 1


def test_single_member_contacts_a_new_member_only_after_the_change_is_durable() -> None:
    member = Member(SimFileSystem(), quick=1)
    member.settle()
    engine = member.engine
    engine.transport = network = _Witness(member.fs)
    engine.member_changes.request(addition(ClusterMember(99, ("http://other:2380",))), lambda result: None)
    member.settle()
    ((peers, survivor),) = network.peers
    assert list(peers) == [99]
    assert survivor.engine.raft.commit_index >= engine.raft.log.conf_change_index
    survivor.settle()
    assert not survivor.engine.is_alone


@pytest.mark.parametrize("quick", [0.0, 1.0], ids=["a slow disk", "a quick disk"])
def test_put_on_a_single_member_cluster_needs_only_two_passes_of_the_raft_ready_loop(
    quick: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    member = support.Member(SimFileSystem(), Config(data_dir="/data"), quick=quick, make_driver=Driver)
    member.settle()
    passes: list[object] = []
    ready = member.engine.ready
    monkeypatch.setattr(member.engine, "ready", lambda: passes.append(None) or ready())
    answers: list[object] = []
    put = PutRequest(key=b"k")
    member.engine.propose(log_records.PUT, put.SerializeToString(), put, answers.append)
    member.settle()
    assert len(answers) == 1
    assert len(passes) == 2
