"""The messages of a write on three members, and how soon each follower learns of its commit."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from kvserver import limits
from kvserver.raft import MessageType
from tests.node.cluster import running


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
