"""A blocking subscriber takes the messages that it has already read without a call to the background loop."""

from __future__ import annotations

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from itertools import islice, repeat

import pytest

from recipes.sync import Topic
from tests.recipes.sync.loop_thread import blocked_loop
from tests.support.waiting import SECONDS_MAX

pytestmark = pytest.mark.one_server_suffices


@pytest.fixture
def topic(client):
    return Topic(client, "orders")


@pytest.mark.parametrize(
    "iterate",
    [iter, lambda subscriber: subscriber.messages(), lambda subscriber: map(subscriber.next, repeat(SECONDS_MAX))],
    ids=["subscriber", "messages", "next"],
)
def test_rest_of_a_page_needs_no_event_loop_and_the_offset_follows_whole_batches(topic, iterate):
    first, second = topic.publish_many(["a", "b"]), topic.publish_many(["c", "d"])
    with topic.subscribe(replay=True) as subscriber:
        messages = iterate(subscriber)
        assert next(messages).text == "a"
        with blocked_loop():
            delivered = [(message.text, subscriber.offset) for message in islice(messages, 3)]
    assert delivered == [("b", first), ("c", first), ("d", second)]


def test_invalid_timeout_is_rejected_although_a_message_is_buffered(topic):
    topic.publish_many(["a", "b"])
    with topic.subscribe(replay=True) as subscriber:
        subscriber.next()
        with pytest.raises(ValueError, match="timeout"):
            subscriber.next(-1)
        assert subscriber.next().text == "b"


def test_closed_stream_ends_and_leaves_its_messages_to_the_subscriber(topic):
    topic.publish_many(["a", "b"])
    with topic.subscribe(replay=True) as subscriber:
        messages = subscriber.messages()
        next(messages)
        messages.close()
        assert list(messages) == []
        assert next(subscriber).text == "b"


def test_threads_that_share_a_stream_get_each_message_once(topic):
    numbers = range(2000)
    for first in numbers[::50]:
        topic.publish_many([str(number) for number in numbers[first : first + 50]])
    interval = sys.getswitchinterval()
    sys.setswitchinterval(1e-5)
    try:
        with topic.subscribe(replay=True) as subscriber, ThreadPoolExecutor(4) as pool:
            messages = subscriber.messages()
            shares = list(pool.map(lambda _: [int(message.text) for message in islice(messages, 500)], range(4)))
    finally:
        sys.setswitchinterval(interval)
    assert sorted(number for share in shares for number in share) == list(numbers)
    assert all(share == sorted(share) for share in shares)


@pytest.mark.slow
@pytest.mark.processes
def test_replay_gives_other_greenlets_their_turn(node, namespace):
    pytest.importorskip("gevent")
    program = f"""
from gevent import monkey
monkey.patch_all()
import gevent
from recipes.sync import Client, Topic

with Client({node.endpoint!r}, namespace={namespace!r}) as client:
    topic = Topic(client, "orders")
    for _ in range(5):
        topic.publish_many(["message"] * 50)
    with topic.subscribe(replay=True) as subscriber:
        next(subscriber)
        for messages in (subscriber, subscriber.messages()):
            other = gevent.spawn(list)
            # One message is not enough, because a call that ends before its caller begins to wait does not switch.
            for _ in range(100):
                next(messages)
            print(other.dead)
"""
    assert subprocess.check_output([sys.executable, "-c", program], text=True).split() == ["True", "True"]
