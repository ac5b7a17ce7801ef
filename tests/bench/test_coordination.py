"""The comparison of the five recipes reports each peer's best, and shares the README's table with that of tasks."""

from __future__ import annotations

import json
import os
import select
import socket
import sys
import threading
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.bench.coordination import meter, relay, servers
from tests.bench.load import LoadError
from tests.tools.bench_pages import pages
from tests.tools.bench_pages.sample_runs import FACTS

pytestmark = pytest.mark.slow


def test_tables_show_each_peers_best_median_and_keep_the_other_headlines(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    page = tmp_path / "page.md"
    names = "coordination", "coordination-machine", "peers", "peer-machine", "headlines"
    page.write_text("".join(f"<!-- bench {name} -->\n<!-- end -->\n" for name in names))
    monkeypatch.setattr(pages, "pages", lambda: [page])
    nats = {"push": [[100, 1, 1], [200, 1, 1], [9000, 1, 1]], "pull": [[1000, 1, 0]]}
    results = {"kvserver": {"": [[500, 1, 0.5]]}, "NATS JetStream": nats}
    recipes = {
        "pub/sub: group, backlog of 10,000": {"is_latency": False, "results": results},
        "hot reload: change": {"is_latency": True, "results": results},
    }
    tasks = {"empty": [[3000, 1, 1]], "empty, Dramatiq tuned": [[2000, 1, 1]]}

    def write(**figures: object) -> dict[str, list[str]]:
        run = tmp_path / "run.json"
        run.write_text(json.dumps({"environment": FACTS, "rounds": 3, **figures}))
        assert pages.main([str(run)]) == 0
        return {place[2]: place[3].splitlines()[2:] for place in pages.PLACE.finditer(page.read_text())}

    others = write(peers=tasks)["headlines"]
    assert others[0].startswith("| empty tasks on two workers |")
    written = write(coordination=recipes)
    assert written["headlines"] == [
        "| a consumer group's backlog of 10,000 | 1 | 500/s | NATS JetStream | 0.50 |",
        *others,
    ]
    assert written["coordination"] == [
        "| pub/sub: group, backlog of 10,000 | NATS JetStream, pull | 500 | 1,000 | 0.50 |",
        "| hot reload: change | NATS JetStream, pull | 2.00 ms | 1.00 ms | 0.50 |",
    ]
    assert write(peers=tasks) == write(coordination=recipes) == written


def test_delayed_rows_show_the_longest_wait_of_any_round_and_the_measured_round_trip() -> None:
    def row(peer: str, *waits: float) -> dict[str, object]:
        theirs = [[200, 1, 1, 0.1, wait] for wait in waits]
        results = {"kvserver": {"": [[100, 1, 1, 0.1, waits[0]]]}, peer: {"": theirs}}
        return {"is_latency": False, "is_delayed": True, "results": results}

    rows = {
        "locks: one thread, with delay": row("redis-py", 0.01, 2, 0.02),
        "pub/sub: one publisher, with delay": row("Redis Streams", 0),
    }
    run = {"environment": FACTS, "rounds": 3, "coordination": rows, "probes": [{"through the relay": 0.0023}]}
    found = {name: text.splitlines()[2:] for name, text in pages.updated({}, pages.Runs([run])).items()}
    cores = "1.00 + 1.00 + 0.10 | 1.00 + 1.00 + 0.10 |"
    assert found["locks"] == [
        f"| locks: one thread, with delay | redis-py | 100 | 200 | 0.50 | 10 ms | 2,000 ms | {cores}"
    ]
    assert found["delayed"] == [f"| pub/sub: one publisher, with delay | Redis Streams | 100 | 200 | 0.50 | {cores}"]
    assert found["relay"] == ["| through the relay | 2.30 ms |"]
    assert "one-member" not in found


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    clock = SimpleNamespace(now=0, monotonic=lambda: clock.now, process_time=lambda: clock.now / 2)
    monkeypatch.setattr(meter, "time", clock)
    monkeypatch.setattr(meter, "cpu_seconds", lambda pid: 0)
    return clock


def test_meter_leaves_out_the_warm_up_and_reports_once(clock: SimpleNamespace) -> None:
    results = []
    counter = meter.Meter(SimpleNamespace(endpoint="", pid=os.getpid()), 4, results.append)
    for operations in (1000, 1000, *[10] * 20):
        counter.tick(operations)
        clock.now += 1
    assert results == [meter.Measurement(10, 0.5, 0)]


@pytest.mark.parametrize(("acquired_at", "longest"), [(1, 0), (3, 2), (None, 4)])
def test_longest_wait_includes_a_starved_contender_but_not_the_warm_up(
    clock: SimpleNamespace, acquired_at: int | None, longest: int
) -> None:
    results = []
    counter = meter.Meter(SimpleNamespace(endpoint="", pid=os.getpid()), 4, results.append)
    counter.begin_wait("contender")
    while not results:
        if clock.now == acquired_at:
            counter.end_wait("contender")
        counter.tick()
        clock.now += 1
    assert results[0].longest_wait_seconds == longest


@pytest.mark.release
@pytest.mark.skipif(sys.platform != "linux", reason="the meter forks, and reads /proc")
def test_a_lock_without_mutual_exclusion_fails_the_run(capfd: pytest.CaptureFixture[str]) -> None:
    loads = pytest.importorskip("tests.bench.coordination.loads", reason="needs the extra 'bench'")

    class NoLock:
        def __init__(self, endpoint: str, name: str) -> None:
            self.lock = nullcontext()

    load = partial(loads.lock, NoLock, threads=2, locks=1, hold_seconds=3600)
    with pytest.raises(LoadError, match="ended without a result"):
        meter.measure(load, SimpleNamespace(endpoint="", pid=os.getpid()), 0)
    assert "two clients held the same lock" in capfd.readouterr().err


@pytest.mark.skipif(sys.platform != "linux", reason="the meter forks, and reads /proc")
def test_a_client_that_bypasses_the_relay_fails_the_run() -> None:
    def load(port: int, counter: meter.Meter) -> None:
        with socket.create_connection((relay.HOST, port)):
            counter.expect(1)
            counter.tick()
            threading.Event().wait()

    with socket.create_server((relay.HOST, 0)) as listener:
        server = SimpleNamespace(port=listener.getsockname()[1], pid=os.getpid())
        with relay.RelayProcess(server.port) as running:
            meter.measure(partial(load, running.port), server, 1, running)
            with pytest.raises(LoadError, match="bypassed the relay"):
                meter.measure(partial(load, server.port), server, 1, running)


def test_relay_holds_data_for_a_millisecond_in_each_direction_and_forwards_the_close(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    clock = SimpleNamespace(now=0, monotonic=lambda: clock.now)
    monkeypatch.setattr(relay, "time", clock)
    with socket.create_server((relay.HOST, 0)) as front, socket.create_server((relay.HOST, 0)) as back:
        forwarder = relay.Relay(front, back.getsockname()[1])

        def receive_after_a_millisecond(receiver: socket.socket) -> bytes:
            sent_at = clock.now
            forwarder.step()
            clock.now = sent_at + 0.00099
            forwarder.step()
            assert select.select([receiver], [], [], 0)[0] == []
            clock.now = sent_at + 0.001
            forwarder.step()
            return receiver.recv(1)

        with socket.create_connection(front.getsockname()) as client:
            forwarder.step()
            with back.accept()[0] as server:
                client.sendall(b"?")
                assert receive_after_a_millisecond(server) == b"?"
                server.sendall(b"!")
                assert receive_after_a_millisecond(client) == b"!"
            assert receive_after_a_millisecond(client) == b""


def test_missing_nats_is_reported_with_an_install_hint(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    assert any("go install" in line for line in servers.missing())
