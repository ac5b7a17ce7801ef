"""How a commit wakes the relay in another process."""

from __future__ import annotations

import warnings

import pytest

from recipes.client.client import Client as AsyncClient
from recipes.errors import UnavailableError
from recipes.integrations._outbox import monitor, outbox, relay
from recipes.sync.bridge import run
from tests.recipes.outbox.manual_clock import ManualClock
from tests.recipes.runtime.forked_child import in_child
from tests.support.platforms import needs_fork
from tests.support.waiting import run_ready_tasks

pytestmark = pytest.mark.usefixtures("no_checks")


@pytest.fixture
def clock(monkeypatch) -> ManualClock:
    """The clock of the interval between two wake-ups."""
    return ManualClock(monkeypatch, outbox)


@pytest.fixture
def wakeups(monkeypatch) -> list[str]:
    """The keys of the wake-ups that were attempted. The first attempt fails."""
    put = AsyncClient.put
    keys = []

    async def put_after_one_failure(client, key, *args, **options):
        if str(key).endswith("/wake"):
            keys.append(key)
            if len(keys) == 1:
                raise UnavailableError("no leader")
        return await put(client, key, *args, **options)

    monkeypatch.setattr(AsyncClient, "put", put_after_one_failure)
    return keys


def test_commits_within_the_interval_share_one_wakeup_even_after_a_failure(shop, clock, wakeups):
    key = shop.keys().wake
    shop.publish("1")
    assert clock.next_timer().seconds == outbox.WAKE_INTERVAL_SECONDS
    shop.publish("2")
    shop.publish("3")
    run(run_ready_tasks())
    assert wakeups == [key]
    clock.tick().expire()
    run(run_ready_tasks())
    assert wakeups == [key, key]
    assert shop.svc.client.get(key).version == 1


def test_rollback_sends_no_wakeup(shop, wakeups):
    shop.keys()
    with shop.engine.connect() as connection:
        shop.outbox.publish(connection, "events", "x")
    run(run_ready_tasks())
    assert wakeups == []


def test_writer_sends_wakeups_only_once_a_relay_has_run(shop, clock, wakeups, monkeypatch):
    checks = ManualClock(monkeypatch, monitor)
    shop.publish("1")
    checks.next_timer()
    run(run_ready_tasks())
    assert wakeups == []
    # The monitor's check creates the table's identity, which the wake-up key is derived from.
    checks.tick()
    shop.publish("2")
    clock.next_timer()
    assert wakeups == [shop.keys().wake]


def test_process_of_the_relay_wakes_it_without_a_request(shop, wakeups):
    shop.start_relay()
    shop.publish("x")
    assert shop.drained() == ["x"]
    assert wakeups == []


@needs_fork
def test_forked_child_wakes_the_relay_of_its_parent(shop, clock, monkeypatch):
    polls = ManualClock(monkeypatch, relay)
    shop.svc.start()
    polls.next_timer()
    # The relay reads the table a second time when its watch has started.
    polls.next_timer()

    def commit() -> None:
        assert not shop.relay.is_leading
        assert not shop.outbox._writer._core._background._running
        shop.publish_without_wakeup("x")
        # Send the wake-up only after the commit, because without polling an earlier one would be lost.
        shop.outbox._writer._core.on_commit()
        clock.next_timer()

    # Python warns about forking a process that has threads.
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
        in_child(commit)
    polls.next_timer()
    assert shop.stored() == ["x"]
