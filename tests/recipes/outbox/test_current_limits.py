"""A row that has waited does not bring back limits that were raised in the meantime."""

from __future__ import annotations

import pytest

from kvserver.errors import Code
from recipes import Client, ClientError, UnavailableError
from recipes.integrations._outbox import transfer as transfer_module
from recipes.pubsub.keys import TopicKeys
from recipes.pubsub.retention_policy import RetentionPolicy
from recipes.pubsub.txn_writes import TopicLimits
from recipes.sync.bridge import run

pytestmark = pytest.mark.slow


@pytest.fixture
def release(open_shop, sqlite_url):
    """Creates a program that declares the given limits, if there are any."""

    def create(**limits):
        shop = open_shop(sqlite_url)
        if limits:
            shop.svc.topic("events", **limits)
        return shop

    return create


def recorded(shop) -> tuple:
    return RetentionPolicy.decode(shop.svc.client.get(TopicKeys("events").policy).value).limits


@pytest.mark.parametrize("is_running", [False, True], ids=["new relay", "running relay"])
def test_waiting_row_does_not_trim_to_its_earlier_limit(release, is_running):
    old, new, relay = release(keep_messages=2), release(keep_messages=50), release()
    transfer = relay.transfer()
    if is_running:
        relay.publish_without_wakeup("earlier", topic="other")
        run(transfer.step())
        transfer._limits._first_read_ms -= 60_000
    old.publish_without_wakeup("waiting")
    if is_running:
        old.execute("UPDATE recipes_outbox SET created_ms = created_ms - 10000")
    for value in "1234":
        new.svc.publish("events", value)
    run(transfer.step())
    assert (relay.stored(), recorded(relay)) == ([*"1234", "waiting"], (50, None, None))


@pytest.mark.parametrize(
    ("of_row", "of_store", "of_relay", "expected"),
    [
        ({"keep_messages": 50}, {"keep_messages": 2}, {}, (50, None, None)),
        ({"keep_messages": 2}, {}, {}, (2, None, None)),
        ({"keep_messages": 2}, {}, {"keep_messages": 50}, (50, None, None)),
        ({"keep_messages": 2}, {"keep_messages": None}, {"keep_messages": 5}, (None, None, None)),
        ({"keep_messages": 50, "keep_seconds": 60}, {"keep_messages": 5}, {}, (50, None, None)),
        ({"keep_messages": 100_000}, {"keep_bytes": 10**9}, {}, (None, None, None)),
        ({"keep_seconds": 60}, {"keep_seconds": 600}, {}, (100_000, None, 600)),
    ],
    ids=["raised by the row", "none recorded", "raised by the relay", "unlimited", "mixed", "default count", "age"],
)
def test_limits_of_a_waiting_row_apply_only_where_they_are_higher(release, of_row, of_store, of_relay, expected):
    release(**of_row).publish_without_wakeup("waiting")
    release(**of_store).svc.publish("events", "direct")
    relay = release(**of_relay)
    run(relay.transfer().step())
    assert recorded(relay) == expected


def test_row_of_a_running_program_lowers_the_limits(release, monkeypatch):
    monkeypatch.setattr(transfer_module, "FRESH_MS", 600_000)
    release(keep_messages=50).svc.publish("events", "direct")
    writer, relay = release(keep_messages=2), release()
    transfer = relay.transfer()
    writer.publish_without_wakeup("waiting")
    run(transfer.step())
    assert recorded(relay) == (50, None, None)
    writer.publish_without_wakeup("fresh")
    run(transfer.step())
    assert (relay.stored(), recorded(relay)) == (["waiting", "fresh"], (2, None, None))


def test_row_waits_for_the_recorded_limits_unless_the_relay_may_not_read_them(release, monkeypatch):
    release(keep_messages=2).publish_without_wakeup("waiting")
    relay = release()
    transfer = relay.transfer()
    errors = [ClientError(Code.PERMISSION_DENIED, "permission denied"), UnavailableError(Code.UNAVAILABLE, "down")]

    async def get(*_):
        raise errors.pop()

    with monkeypatch.context() as patch:
        patch.setattr(Client, "get", get)
        with pytest.raises(UnavailableError):
            run(transfer.step())
        assert run(transfer.step()) == 1
    assert relay.stored() == ["waiting"]


def limit_for(limits: transfer_module.CurrentLimits, created_ms: int) -> int:
    """Return the limit that applies to a row whose writer keeps two messages."""
    return run(limits.of("events", TopicLimits(2, None, None, ""), created_ms)).keep_messages


@pytest.mark.parametrize("now_ms", [10_500, 60_000], ids=["new relay", "running relay"])
def test_row_is_trusted_only_if_it_is_fresh_and_newer_than_the_relays_first_read(release, now_ms):
    release(keep_messages=50).svc.publish("events", "direct")
    limits = transfer_module.CurrentLimits(release().svc)
    limits.note_read(10_000)
    limits.note_read(now_ms)
    newest_old_ms = max(10_000, now_ms - transfer_module.FRESH_MS)
    assert [limit_for(limits, newest_old_ms + later) for later in (0, 1)] == [50, 2]


def test_recorded_limits_are_read_once_for_each_batch(release):
    release(keep_messages=50).svc.publish("events", "direct")
    limits = transfer_module.CurrentLimits(release().svc)
    limits.note_read(10_000)
    assert limit_for(limits, 1) == 50
    release(keep_messages=70).svc.publish("events", "direct")
    assert limit_for(limits, 1) == 50
    limits.note_read(10_000)
    assert limit_for(limits, 1) == 70


def test_rows_prefix_is_kept_unless_the_other_limits_apply_entirely():
    other = TopicLimits(5, None, 60, "other")
    assert transfer_module._widest(TopicLimits(2, None, 60, "own"), other) == other
    assert transfer_module._widest(TopicLimits(2, None, 90, "own"), other) == TopicLimits(5, None, 90, "own")
