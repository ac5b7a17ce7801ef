"""What a leader holds back for the follower that it does not need, and what becomes of it."""

import pytest

from kvserver import limits
from kvserver.node.core.outbox import Outbox
from kvserver.proto import rpc_pb2 as pb
from kvserver.raft import Entry, Message, MessageType
from tests.node.cluster import running

WAIT = limits.PEER_NEWS_SECONDS


def append(after, count, commit=0, *, to=2, term=1, size=1):
    entries = [Entry(term, after + 1 + number, 0, bytes(size)) for number in range(count)]
    return Message(MessageType.APPEND, to, 1, term, after, 1, commit, entries=entries)


def heartbeat(context):
    return Message(MessageType.HEARTBEAT, 2, 1, 1, context=context)


def test_consecutive_appends_become_one_and_the_newest_heartbeat_stays():
    outbox, first = Outbox(), append(4, 1, 4)
    outbox.hold([first, append(5, 0, 5), heartbeat(b"8"), append(5, 1, 5), append(6, 0, 6), heartbeat(b"9")], 0)
    assert outbox.take_due(WAIT) == [append(4, 2, 6), heartbeat(b"9")]
    assert first == append(4, 1, 4)
    assert outbox.due_at is None


@pytest.mark.parametrize(
    "second",
    [
        append(6, 1),
        append(4, 2),
        append(5, 1, term=2),
        append(5, limits.PEER_MERGED_ENTRIES_MAX),
        append(5, 1, size=limits.PEER_MERGED_BYTES_MAX),
    ],
    ids=["gap", "sent again", "other term", "many", "large"],
)
def test_other_appends_stay_apart(second):
    outbox = Outbox()
    outbox.hold([append(4, 1), second], 0)
    assert outbox.take_due(WAIT) == [append(4, 1), second]


def test_each_member_waits_from_its_first_message_on():
    outbox = Outbox()
    outbox.hold([append(4, 1)], 0)
    outbox.hold([append(5, 1), append(5, 1, to=3)], WAIT / 2)
    assert outbox.take_due(WAIT / 2) == []
    assert outbox.take_due(WAIT) == [append(4, 2)]
    assert outbox.due_at == WAIT / 2 + WAIT


def test_nothing_overtakes_what_is_held():
    outbox, handover = Outbox(), Message(MessageType.TIMEOUT_NOW, 2, 1, 1)
    outbox.hold([append(4, 1), append(4, 1, to=3)], 0)
    assert outbox.along_with([handover]) == [append(4, 1), handover]
    assert outbox.take_due(WAIT) == [append(4, 1, to=3)]


def test_the_other_follower_takes_over_when_the_quick_one_fails(monkeypatch):
    cluster, leader = running()
    cluster.tick(limits.ASKED_LATELY_TICKS + 1)
    link, outbox = leader.engine.transport, Outbox()
    send = link.send
    monkeypatch.setattr(link, "send_soon", lambda messages: outbox.hold(messages, 0))
    monkeypatch.setattr(link, "send", lambda messages: send(outbox.along_with(messages)))

    def put():
        ticket = leader.propose(pb.PutRequest(key=b"k"))
        cluster.settle()
        return ticket

    assert all(isinstance(put().result, bytes) for _ in range(4))
    slow, quick = sorted(cluster.followers(), key=lambda shell: shell.engine.raft.log.last)
    assert quick.engine.raft.log.last - slow.engine.raft.log.last == 3

    cluster.isolate(quick.member_id)
    waiting = put()
    assert not waiting.done
    send(outbox.take_due(WAIT))
    cluster.settle()
    assert isinstance(waiting.result, bytes)
    assert isinstance(put().result, bytes)  # without a second wait

    assert leader.engine.raft.outpaced == [quick.member_id]
    cluster.tick()
    assert leader.engine.raft.outpaced == []
