"""The state of a consumer group, and ``kvctl topics seek``."""

import json

import pytest

from recipes.ctl.inventory.backlogs import group_state as module
from recipes.ctl.inventory.backlogs.consumer_lag import Lag
from recipes.ctl.inventory.backlogs.group_state import ShardBacklog, group_state
from recipes.sync import Client, Topic
from tests.recipes.ctl.inventory.commands import kvctl
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.one_server_suffices]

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
        for position in ("oldest", "1h"):
            preview = json.loads(topics("seek", "orders", "billing", position, "--dry-run", "-w", "json"))
            assert preview == {"replayed": 1, "skipped": 0}
        assert "0 messages to replay, 2 to skip (dry run" in topics("seek", "orders", "billing", "0s", "--dry-run")
        assert "The group will handle 1 message again." in topics("seek", "orders", "billing", "oldest")
        assert "in the future" in topics("seek", "orders", "billing", "2999-01-01 00:00", code=1)
        assert "oldest, newest or an offset" in topics("seek", "orders", "billing", "latest", code=128)
        assert "typo" in topics("seek", "orders", "typo", "oldest", code=1)


def test_group_is_retrying_while_its_failing_message_is_only_in_memory(endpoint, namespace):
    with Client(endpoint, namespace=namespace, timeout=60) as kv:
        topic = Topic(kv, "orders")
        topic.publish("a")
        with topic.consume("billing", shards=1) as member:
            member.next(timeout=60).nack("no table", delay=3600)
            # Delete the messages, as their expiry would.
            kv.delete("topics/orders/", prefix=True)
            [row] = json.loads(kvctl(endpoint, "topics", "orders", "-w", "json", "--namespace", namespace)[0])
    assert (row["waiting"], row["failing"], row["state"], row["oldest_seconds"]) == (0, 1, "retrying", None)


def test_kvctl_pauses_skips_and_lists_dead_letters_and_rejects_a_misspelled_group(endpoint, namespace):
    def topics(*words, code=0):
        return "".join(kvctl(endpoint, "topics", *words, "--namespace", namespace, code=code))

    with Client(endpoint, namespace=namespace, timeout=60) as kv:
        topic = Topic(kv, "orders")
        offsets = [topic.publish(str(number)) for number in range(3)]
        with topic.consume("billing", shards=1) as member:
            for _ in range(2):
                member.next(timeout=60).reject()
            output, notice = kvctl(endpoint, "topics", "pause", "orders", "billing", "--namespace", namespace)
            assert output == "orders, billing: paused\n"
            assert "Resume the group before they fill it" in notice
            assert "already paused since" in topics("pause", "orders", "billing")
            assert json.loads(topics("orders", "-w", "json"))[0]["state"] == "paused"
            assert f"offset of each shard: {offsets[2]}" in topics("skip", "orders", "billing", code=128)
            assert "dead-lettered" in topics("skip", "orders", "billing", str(offsets[2]))
            until(lambda: len(member.dead_letters()) == 3)
        assert json.loads(topics("resume", "orders", "billing", "-w", "json")) == {"paused": False, "changed": True}
        assert "the oldest 2 of 3 dead letters" in topics("dead", "orders", "billing", "--limit", "2")
        assert len(json.loads(topics("dead", "orders", "billing", "--limit", "0", "-w", "json"))) == 3
        for command, *rest in (["dead"], ["retry"], ["pause"], ["resume"], ["skip", "7"]):
            assert "has no consumer group 'biling'" in topics(command, "orders", "biling", *rest, code=1)
