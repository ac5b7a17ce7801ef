"""Publishers of an earlier release and of this one share a topic."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from recipes import TopicFullError
from recipes._core.backlogs import decision
from recipes.pubsub.keys import TopicKeys
from recipes.sync import Client, Service, Topic
from recipes.testing import EmbeddedNode
from tests.compatibility.released.checkout import LATEST, V0_6, checkout
from tests.recipes.pubsub.small_topics import CAPACITY, payload, shrink_topics

pytestmark = [pytest.mark.processes, pytest.mark.slow]

KEYS = TopicKeys("orders")

PROGRAM = """
import sys
from recipes.sync import Client, Topic

with Client(sys.argv[1], timeout=60) as kv:
    topic = Topic(kv, "orders", keep_seconds=600_000, keep_bytes=int(sys.argv[2]) or None)
    for _ in range(3):
        topic.publish("old")
    with topic.subscribe(after=1) as subscriber:
        print(type(subscriber.next(60)).__name__)
"""


def run_old_publisher(release: str, endpoint: str, keep_bytes: int = 0) -> str:
    """Publish three messages with a release, and return the class of what its subscriber reads first."""
    command = [sys.executable, "-P", "-c", PROGRAM, endpoint, str(keep_bytes)]
    environment = {**os.environ, "PYTHONPATH": str(checkout(release))}
    return subprocess.check_output(command, env=environment, text=True, timeout=120).strip()


def test_publisher_without_limits_respects_those_of_an_old_publisher(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(decision, "HANDLED_BYTES_MAX", 1)
    with EmbeddedNode() as node, Client(node.endpoint, timeout=60) as kv:
        run_old_publisher(V0_6, node.endpoint)
        declared = kv.get(KEYS.policy).value
        topic = Topic(kv, "orders")
        with topic.consume("billing", replay=False), Service("importer", endpoints=node.endpoint) as svc:
            svc.publish("orders", "new")
        assert (len(topic.messages()), kv.get(KEYS.policy).value) == (4, declared)


def test_old_and_current_publishers_share_buckets_and_the_size_index() -> None:
    with EmbeddedNode() as node, Client(node.endpoint, timeout=60) as kv:
        topic = Topic(kv, "orders", keep_seconds=600_000, keep_bytes=15)
        topic.publish_many(["new", "new"])
        # The old release's subscriber must not mistake the batch counter for a sign that messages have expired.
        assert run_old_publisher(LATEST, node.endpoint, 15) == "Message"
        for _ in range(3):
            topic.publish("new")
        assert [message.text for message in topic.messages()] == ["old"] * 2 + ["new"] * 3
        assert run_old_publisher(LATEST, node.endpoint, 15) == "Resync"
        assert [message.text for message in topic.messages()] == ["new"] * 2 + ["old"] * 3


def test_old_publisher_and_subscriber_work_on_a_full_topic(monkeypatch: pytest.MonkeyPatch) -> None:
    shrink_topics(monkeypatch)
    with EmbeddedNode() as node, Client(node.endpoint, timeout=60) as kv:
        topic = Topic(kv, "orders")
        with topic.consume("billing"):
            pass
        with pytest.raises(TopicFullError):
            for number in range(2 * CAPACITY):
                topic.publish(payload(number))
        # The old release's subscriber must not mistake the keys that mark a full topic for a sign that messages have
        # expired.
        assert run_old_publisher(LATEST, node.endpoint) == "Message"
        assert len(topic.messages()) == number + 3
