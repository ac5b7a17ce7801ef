"""Linearizable reads when the leader is slow, or others know more than it."""

from __future__ import annotations

from collections.abc import Sequence

import pytest

from kvserver import limits
from kvserver.node.core.membership import Member, addition
from kvserver.raft import Message, MessageType
from tests.kvserver.node.cluster import Cluster
from tests.kvserver.node.shell import Ticket


def test_follower_read_accepts_a_read_index_response_that_arrives_after_a_retry(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster = Cluster()
    leader = cluster.elect()
    follower = cluster.followers()[0]
    cluster.tick(3)
    link = leader.engine.transport
    late: list[list[Message]] = []
    send = link.send

    def send_late(messages: Sequence[Message]) -> None:
        answers = [message for message in messages if message.type is MessageType.READ_INDEX_RESPONSE]
        if answers:
            late.append(answers)
        send([message for message in messages if message not in answers])

    monkeypatch.setattr(link, "send", send_late)
    ticket = follower.read()
    for _ in range(4):
        cluster.tick(2 * limits.READ_RETRY_TICKS)
        newer = follower.read()
        if late:
            # Deliver a delayed response. The follower has sent a newer read index request in the meantime.
            send(late.pop(0))
        cluster.settle()
    assert ticket.done
    assert ticket.result is None
    assert not newer.done


def test_linearizable_read_on_a_sole_voter_waits_for_entries_its_learner_may_have_applied() -> None:
    """The learner may apply what is committed first, and answer a client."""
    cluster = Cluster(1)
    leader = cluster.elect()
    added = Ticket(leader, "add")
    leader.engine.member_changes.request(addition(Member(4, ("http://127.0.0.1:4",), is_learner=True)), added)
    cluster.see_through(added)
    learner = cluster.start(4)
    cluster.until(lambda: learner.engine.is_serving)
    leader.put(b"a")
    output = leader.engine.ready()
    assert output is not None
    assert output.write is not None
    leader.engine.persisted(output.write)
    # The put is now committed, and the learner is notified, but the leader has not applied it yet.
    leader.engine.ready()
    read = leader.read()
    assert not read.done
    cluster.settle()
    assert read.done
    assert leader.machine.store.get(b"a") is not None
