"""The state of a consumer group, and ``kvctl topics seek``."""

import json

import pytest

from recipes.inventory import group_state as module
from recipes.inventory.consumer_lag import Lag
from recipes.inventory.group_state import ShardBacklog, group_state
from recipes.sync import Client, Topic
from tests.recipes.inventory.test_commands import kvctl
from tests.support.waiting import until

NOW = 1000
OLD, NEW, UNDATED = 1, 2, 3
WRITTEN = {OLD: NOW - 300, NEW: NOW - 1}


def shard(oldest, committed, retry_at=0):
    return ShardBacklog(Lag(5, oldest), committed, bool(retry_at), retry_at)


@pytest.mark.parametrize(
    ("shards", "expected"),
    [
        pytest.param([], "ok", id="idle"),
        pytest.param([shard(NEW, OLD)], "ok", id="first message after a quiet period"),
        pytest.param([shard(OLD, NEW), shard(OLD, OLD)], "behind", id="working through a backlog"),
        pytest.param([shard(OLD, UNDATED)], "behind", id="commit without a time"),
        pytest.param([shard(OLD, OLD), shard(NEW, NEW)], "stalled", id="one member hangs"),
        pytest.param([shard(OLD, OLD, NOW + 600)], "retrying", id="long backoff"),
        pytest.param([shard(OLD, OLD, NOW - 200)], "stalled", id="the retry hangs"),
    ],
)
def test_group_is_stuck_only_if_due_messages_wait_without_progress_or_members(shards, expected):
    state = group_state(shards, WRITTEN, NOW, has_members=True)
    assert (state.name, state.is_stuck) == (expected, expected == "stalled")
    state = group_state(shards, WRITTEN, NOW, has_members=False)
    assert (state.name, state.is_stuck) == ("no member", bool(shards))


def test_kvctl_shows_the_state_of_a_group_and_seeks_it_once_it_has_stopped(endpoint, namespace, monkeypatch):
    def topics(*words, code=0):
        return "".join(kvctl(endpoint, "topics", *words, "--namespace", namespace, code=code))

    def row():
        return json.loads(topics("orders", "-w", "json"))[0]

    with Client(endpoint, namespace=namespace, timeout=60) as kv:
        topic = Topic(kv, "orders")
        with topic.consume("billing", shards=1) as member:
            offsets = [topic.publish(str(number)) for number in range(3)]
            member.next(timeout=60)
            assert row()["state"] == "ok"
            monkeypatch.setattr(module, "STALLED_SECONDS", 0)
            assert row()["state"] == "stalled"
            assert "member" in topics("seek", "orders", "billing", "newest", code=1)
        until(lambda: row()["state"] == "no member" and row()["oldest_seconds"] > 0, lambda: str(row()))
        assert topics("seek", "orders", "billing", "newest") == "orders, billing: 0 messages to replay, 3 skipped\n"
        assert (row()["waiting"], row()["oldest_seconds"]) == (0, None)
        assert "2 messages to replay, 0 skipped" in topics("seek", "orders", "billing", str(offsets[1]))
        assert json.loads(topics("seek", "orders", "billing", "oldest", "-w", "json")) == {"replayed": 1, "skipped": 0}
        assert "oldest, newest or an offset" in topics("seek", "orders", "billing", "latest", code=128)
        assert "typo" in topics("seek", "orders", "typo", "oldest", code=1)
