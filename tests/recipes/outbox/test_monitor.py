"""When a process measures its outbox, and what it reports. Its time passes only when a test says so."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from opentelemetry import metrics
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader
from sqlalchemy import event

from recipes.errors import UnavailableError
from recipes.integrations._outbox import held_rows, monitor, relay
from recipes.sync import Election
from tests.recipes.outbox.manual_clock import ManualClock
from tests.support.telemetry import reset_providers

pytestmark = pytest.mark.slow

NOT_RELAYED = ["outbox_not_relayed"]


@pytest.fixture
def clock(monkeypatch) -> ManualClock:
    return ManualClock(monkeypatch, monitor)


@pytest.fixture
def web(open_shop, sqlite_url, clock):
    """A started process that is no candidate for the relay."""
    shop = open_shop(sqlite_url, workers=False)
    shop.svc.start()
    clock.next_timer()
    return shop


@pytest.fixture
def gauges(monkeypatch, tmp_path) -> Callable[[], dict[str, float]]:
    """Reads the gauges of the test's outbox."""
    reset_providers(monkeypatch)
    reader = InMemoryMetricReader()
    metrics.set_meter_provider(MeterProvider([reader], shutdown_on_exit=False))

    def read() -> dict[str, float]:
        data = reader.get_metrics_data()
        found = data.resource_metrics[0].scope_metrics[0].metrics if data else []
        return {
            metric.name.removeprefix("recipes.outbox."): point.value
            for metric in found
            for point in metric.data.data_points
            if str(tmp_path) in point.attributes.get("recipes.outbox.name", "")
        }

    return read


def times_of(events: list, clock: ManualClock, seconds: float) -> list[float]:
    """Let some seconds pass, and return the times of the checks that have added to ``events``."""
    times = []
    end = clock.elapsed + seconds
    while clock.elapsed < end:
        events.clear()
        clock.tick()
        if events:
            times.append(clock.elapsed)
    return times


def problems_at_each_check(shop, clock: ManualClock, checks: int) -> list[list[str]]:
    found = []
    for _ in range(checks):
        clock.tick()
        found.append(shop.problems())
    return found


def elect_other_relay(shop):
    return Election(shop.svc.client, shop.keys().election).lead("worker-7")


def disconnect_store(monkeypatch) -> None:
    async def leader(_) -> None:
        raise UnavailableError("no leader")

    monkeypatch.setattr(monitor.Election, "leader", leader)


def test_idle_process_leaves_the_database_alone_while_the_store_has_a_relay(web, clock):
    with elect_other_relay(web):
        statements = web.record_statements()
        # The statement at 60 seconds reads only the table's identity, and not its rows.
        assert times_of(statements, clock, 130) == [10, 60]
        assert not any("FROM recipes_outbox " in statement for statement in statements)
    assert times_of(statements, clock, 120) == [180, 240]


def test_idle_process_finds_the_backlog_of_another_when_no_relay_runs(web, clock):
    clock.tick()
    web.publish_without_wakeup("x")
    assert problems_at_each_check(web, clock, 7) == [[]] * 6 + [NOT_RELAYED]
    assert "no process runs its relay" in web.problem("outbox_not_relayed").cause


def test_idle_process_measures_the_table_when_it_cannot_check_for_a_relay(web, clock, monkeypatch):
    with elect_other_relay(web):
        clock.tick()
        with web.failing("SELECT recipes_outbox_id."):
            statements = web.record_statements()
            assert times_of(statements, clock, 50) == [60]
        disconnect_store(monkeypatch)
        assert times_of(statements, clock, 120) == [120, 180]


def test_commit_is_measured_until_the_table_is_empty(web, clock):
    clock.tick()
    web.publish("x")
    statements = web.record_statements()
    assert times_of(statements, clock, 20) == [20, 30]
    web.execute("DELETE FROM recipes_outbox")
    assert times_of(statements, clock, 20) == [40]


@pytest.mark.parametrize("checks", [1, 2, 4])
def test_rows_of_a_commit_that_outlasts_some_checks_are_reported_beside_a_stalled_relay(web, clock, checks):
    with elect_other_relay(web):
        clock.tick()
        with web.engine.begin() as connection:
            web.outbox.publish(connection, "events", "x")
            event.listen(connection, "commit", lambda _: problems_at_each_check(web, clock, checks))
        assert problems_at_each_check(web, clock, checks + 2)[-1] == NOT_RELAYED


def test_measurements_of_an_empty_table_back_off_after_the_last_commit(web, clock):
    with elect_other_relay(web):
        clock.tick()
        web.publish("x")
        web.execute("DELETE FROM recipes_outbox")
        assert times_of(web.record_statements(), clock, 400) == [20, 30, 50, 90, 170, 330]
        assert web.problems() == []


def test_failed_measurement_is_repeated(web, clock):
    with web.failing():
        clock.tick()
    assert times_of(web.record_statements(), clock, 30) == [20]


def test_backlog_is_a_problem_only_while_its_first_row_stays_for_20_seconds(web, clock):
    web.publish("1", "2")
    assert problems_at_each_check(web, clock, 3) == [[], [], NOT_RELAYED]
    web.execute("DELETE FROM recipes_outbox WHERE seq = 1")
    assert problems_at_each_check(web, clock, 3) == [[], [], NOT_RELAYED]
    web.execute("DELETE FROM recipes_outbox")
    assert problems_at_each_check(web, clock, 1) == [[]]
    assert problems_at_each_check(web, clock, 12) == [[]] * 12


def test_problem_names_the_relay_that_is_stalled_or_the_store_that_is_unreachable(web, clock, monkeypatch):
    web.keys()
    web.publish("x")
    # Deleting the identity gives the table a new one, under which the other relay is elected below.
    web.execute("DELETE FROM recipes_outbox_id")
    with elect_other_relay(web):
        assert problems_at_each_check(web, clock, 3)[-1] == NOT_RELAYED
        assert "worker-7" in web.problem("outbox_not_relayed").cause
    disconnect_store(monkeypatch)
    clock.tick()
    assert "the store cannot be read" in web.problem("outbox_not_relayed").cause


def test_gauges_have_a_bounded_count_and_an_age_that_is_never_negative(web, clock, gauges, monkeypatch):
    monkeypatch.setattr(monitor, "COUNTED_ROWS_MAX", 2)
    monkeypatch.setattr(monitor, "now_ms", lambda: 9000)
    web.publish(*"123")
    # The second row is from the future, because the writer's clock may be ahead.
    for created_ms, age in [(1500, 7.5), (9001, 0)]:
        web.execute(f"UPDATE recipes_outbox SET created_ms = {created_ms} WHERE seq = 1")
        clock.tick()
        assert gauges() == {"backlog": 2, "age": age}
    web.execute("DELETE FROM recipes_outbox")
    clock.tick()
    assert gauges() == {"backlog": 0, "age": 0}


def test_stop_ends_the_problem_and_the_gauges_and_a_restart_measures_again(web, clock, gauges):
    def restart() -> None:
        web.svc.stop()
        assert (web.problems(), gauges()) == ([], {})
        web.svc.start()
        clock.next_timer()

    clock.tick()
    web.publish_without_wakeup("x")
    for _ in range(2):
        restart()
        assert problems_at_each_check(web, clock, 3) == [[], [], NOT_RELAYED]


def test_relay_measures_after_it_has_found_rows_and_counts_all_of_them(shop, clock, gauges, monkeypatch):
    monkeypatch.setattr(monitor, "COUNTED_ROWS_MAX", 2)
    polls = ManualClock(monkeypatch, relay, held_rows)
    shop.svc.start()
    polls.next_timer()
    # The relay reads the table a second time when its watch has started.
    polls.next_timer()
    clock.next_timer()
    clock.tick()
    statements = shop.record_statements()
    polls.tick()
    # The only statement reads the table's identity, and not its rows.
    assert times_of(statements, clock, 120) == [60]

    shop.publish_without_wakeup("x")
    polls.tick()
    assert times_of(statements, clock, 20) == [140]

    shop.publish_without_wakeup(*"123")
    shop.execute("UPDATE recipes_outbox SET envelope = 'damaged'")
    polls.tick()
    assert problems_at_each_check(shop, clock, 3) == [["outbox_row_stuck"]] * 3
    assert gauges()["backlog"] == 3


@pytest.fixture
def open_records(monkeypatch) -> set[object]:
    """The problem records that the monitor has created and not closed."""
    records = set()

    class CountedRecord(monitor.ProblemRecord):
        def __init__(self, *args) -> None:
            super().__init__(*args)
            records.add(self)

        async def close(self) -> None:
            await super().close()
            records.remove(self)

    monkeypatch.setattr(monitor, "ProblemRecord", CountedRecord)
    return records


def test_unstarted_process_has_one_problem_record_while_it_has_the_problem(open_shop, sqlite_url, clock, open_records):
    def records_at_each_check() -> list[int]:
        counts = []
        for _ in range(4):
            clock.tick()
            counts.append(len(open_records))
        return counts

    shop = open_shop(sqlite_url, workers=False)
    shop.publish("1", "2")
    clock.next_timer()
    assert records_at_each_check() == [0, 0, 1, 1]
    shop.execute("DELETE FROM recipes_outbox WHERE seq = 1")
    assert records_at_each_check() == [0, 0, 1, 1]

    # A started service reports problems in its own record, so the outbox opens no separate one.
    shop.svc.start()
    clock.next_timer()
    assert records_at_each_check() == [0, 0, 0, 0]
    assert shop.problems() == NOT_RELAYED
