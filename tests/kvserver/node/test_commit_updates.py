"""The messages of a write on three members, and how soon each follower learns of its commit."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from kvserver import limits
from kvserver.node.core.commit_updates import CommitUpdates
from kvserver.raft import Message, MessageType
from tests.kvserver.node.cluster import running


@pytest.fixture
def cluster():
    """An idle cluster whose deferred commit updates never arrive."""
    cluster, _ = running()
    cluster.tick(limits.RECENT_FORWARD_TICKS + 1)
    for shell in cluster.members.values():
        transport = shell.engine.transport
        transport.send = Mock(wraps=transport.send)
        transport.send_soon = Mock()
    return cluster


def sent_by(shell):
    return [message.type for call in shell.engine.transport.send.call_args_list for message in call.args[0]]


def watch(shell):
    stream = shell.machine.watchable.new_stream(Mock())
    stream.watch(b"a")
    return stream


def test_followers_acknowledge_a_forwarded_write_but_not_its_commit(cluster):
    writer, other = cluster.followers()
    ticket = writer.put(b"a")
    cluster.settle()
    assert isinstance(ticket.result, bytes)
    assert sent_by(writer) == sent_by(other) == [MessageType.APPEND_RESPONSE]


def test_follower_learns_of_a_commit_immediately_only_while_it_has_watchers(cluster):
    writer, reader = cluster.followers()
    stream = watch(reader)
    writer.put(b"a")
    cluster.settle()
    assert stream.sink.deliver.call_count == 1
    stream.close()
    writer.put(b"b")
    cluster.settle()
    assert writer.value(b"b") is not None
    assert reader.value(b"b") is None


def test_lost_commit_update_is_repaired_by_the_next_heartbeat(cluster):
    cluster.elect().put(b"a")
    cluster.settle()
    assert [shell.value(b"a") for shell in cluster.followers()] == [None, None]
    cluster.tick()
    assert [shell.value(b"a") for shell in cluster.followers()] == [b"v", b"v"]


def test_lost_acknowledgements_are_requested_again_after_the_next_heartbeat(cluster):
    leader = cluster.elect()
    cluster.cut = {(shell.raft.id, leader.raft.id) for shell in cluster.followers()}
    ticket = leader.put(b"a")
    cluster.settle()
    assert not ticket.done
    cluster.heal()
    cluster.tick()
    assert isinstance(ticket.result, bytes)


def test_commit_update_for_lost_entries_is_rejected_so_that_they_are_resent(cluster):
    leader = cluster.elect()
    reader = cluster.followers()[0]
    watch(reader)
    leader.put(b"b")
    cluster.settle()
    cluster.cut = {(leader.raft.id, reader.raft.id)}
    leader.put(b"a")
    leader.settle()
    cluster.heal()
    cluster.settle()
    assert reader.value(b"a") == b"v"


@pytest.mark.parametrize("is_same_entry", [True, False], ids=["not committed yet", "another term's entry"])
def test_commit_update_does_not_commit_an_entry_that_the_leader_has_not_committed(cluster, is_same_entry):
    leader = cluster.elect()
    cluster.cut = {(shell.raft.id, leader.raft.id) for shell in cluster.followers()}
    leader.put(b"a")
    cluster.settle()
    raft = cluster.followers()[0].raft
    last = raft.last_index()
    term = raft.term if is_same_entry else raft.term + 1
    update = Message(MessageType.APPEND, raft.id, leader.raft.id, term, index=last, log_term=term, force=True)
    update.commit = last - 1 if is_same_entry else last
    raft.step(update)
    assert raft.commit_index == last - 1


def test_empty_probe_is_acknowledged(cluster):
    follower = cluster.followers()[0]
    cluster.elect().engine.unreachable(follower.raft.id)
    cluster.tick()
    assert MessageType.APPEND_RESPONSE in sent_by(follower)


def test_only_the_commit_update_of_an_idle_follower_is_deferred():
    updates = CommitUpdates()
    updates.note_message(Message(MessageType.READ_INDEX, 1, 3, 1), now=100)
    heartbeat = Message(MessageType.HEARTBEAT, 2, 1, 1, force=True)
    for_idle = Message(MessageType.APPEND, 2, 1, 1, force=True)
    for_reader = Message(MessageType.APPEND, 3, 1, 1, force=True)
    transport = Mock()
    updates.send([heartbeat, for_idle, for_reader], transport, now=100)
    transport.send.assert_called_once_with([heartbeat, for_reader])
    transport.send_soon.assert_called_once_with([for_idle])
