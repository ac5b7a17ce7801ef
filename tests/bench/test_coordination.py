"""The comparison of the five recipes reports each peer's best, and shares the README's table with that of tasks."""

from __future__ import annotations

import json
import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.bench import pages
from tests.bench.coordination import meter, servers
from tests.bench.test_pages import FACTS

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
        "pub/sub: one publisher": {"is_latency": False, "results": results},
        "hot reload: change": {"is_latency": True, "results": results},
    }
    tasks = {"empty": [[3000, 1, 1]], "empty, Dramatiq tuned": [[2000, 1, 1]]}

    def write(**figures: object) -> dict[str, list[str]]:
        run = tmp_path / "run.json"
        run.write_text(json.dumps({"environment": FACTS, "rounds": 3, **figures}))
        assert pages.main([str(run)]) == 0
        return {place[2]: place[3].splitlines()[2:] for place in pages.PLACE.finditer(page.read_text())}

    [other] = write(peers=tasks)["headlines"]
    written = write(coordination=recipes)
    assert written["headlines"] == ["| messages from one publisher | 1 | 500/s | NATS JetStream | 0.50 | 1.0 |", other]
    assert written["coordination"] == [
        "| pub/sub: one publisher | NATS JetStream, pull | 500 | 1,000 | 0.50 |",
        "| hot reload: change | NATS JetStream, pull | 2.00 ms | 1.00 ms | 0.50 |",
    ]
    assert write(peers=tasks) == write(coordination=recipes) == written


def test_meter_leaves_out_the_warm_up_and_reports_once(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = SimpleNamespace(now=0, monotonic=lambda: clock.now, process_time=lambda: clock.now / 2)
    monkeypatch.setattr(meter, "time", clock)
    monkeypatch.setattr(meter, "cpu_seconds", lambda pid: 0)
    results = []
    counter = meter.Meter(SimpleNamespace(endpoint="", pid=os.getpid()), 4, results.append)
    for operations in (1000, 1000, *[10] * 20):
        counter.tick(operations)
        clock.now += 1
    assert results == [(10, 0.5, 0)]


def test_missing_nats_is_reported_with_an_install_hint(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    assert any("go install" in line for line in servers.missing())
