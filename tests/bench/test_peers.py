"""The comparison with peers starts real commands, counts no broken run, and fills its tables."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import pytest

from tests.bench import redis_server
from tests.bench.load import LoadError
from tests.bench.peers import race
from tests.bench.peers.entrants import AGAINST_RELEASE, ENTRANTS, KVSERVER, ROWS
from tests.bench.peers.tables import tables
from tests.tools.bench_pages import pages
from tests.tools.bench_pages.sample_runs import FACTS

pytestmark = [pytest.mark.slow, pytest.mark.release]


@pytest.mark.processes
def test_peer_benchmark_measures_a_worker_and_fails_when_it_exits_or_runs_out_of_work(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    track = race.Track(tmp_path)
    slow = replace(ENTRANTS["20 ms"], product=KVSERVER._replace(backlog=5000), copies=1, processes=1, seconds=0.1)
    assert track.run(slow).rate > 0
    with pytest.raises(LoadError, match=r"(?s)a process ended.*missing"):
        track.run(replace(slow, command="kvctl serve missing:svc"))
    monkeypatch.setattr(race, "BACKLOG_SHARE", 0)
    with pytest.raises(LoadError, match="the backlog of 5,000 was done"):
        track.run(slow)


def test_every_entrant_is_in_a_table_and_every_row_has_its_entrants() -> None:
    compared = {name for row in ROWS for name in (row.ours, row.theirs)}
    assert set(ENTRANTS) == compared | {f"{name}, released" for name in AGAINST_RELEASE.values()}


def test_peer_tables_show_medians_ratios_and_cpu_use(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    figures = {
        "empty": [[900, 1.0, 0.5], [3000, 1.2, 0.6], [4000, 1.6, 0.7]],
        "empty, Dramatiq tuned": [[2000, 0.3, 0.1]],
        "empty, released": [[1500, 1.2, 0.4]],
        "enqueue, Dramatiq": [[1000, 0.5, 0.2]],
    }
    run, page = tmp_path / "run.json", tmp_path / "page.md"
    run.write_text(json.dumps({"environment": FACTS, "rounds": 3, "peers": figures}))
    places = {"peers": "", "headlines": "", "last-release": ""}
    page.write_text("".join(f"<!-- bench {name} -->\n{text}<!-- end -->\n" for name, text in places.items()))
    monkeypatch.setattr(pages, "pages", lambda: [page])
    assert pages.main([str(run)]) == 0
    rows = {place[2]: place[3].splitlines()[2:] for place in pages.PLACE.finditer(page.read_text())}
    empty = "| empty tasks, two workers |"
    assert rows["peers"] == [f"{empty} Dramatiq, tuned | 3,000 | 2,000 | 1.50 |"]
    assert tables(json.loads(run.read_text()))["peers"].endswith("| 1.50 | 1.20 + 0.60 | 0.30 + 0.10 |")
    assert rows["headlines"] == [
        "| empty tasks on two workers | 1 | 3,000/s | Dramatiq, tuned | 1.50 |",
        "",
        "These figures are from version 1.0.",
    ]
    assert rows["last-release"] == [f"{empty} 400 | 800 | 0.50 | 2.00 |"]


def test_missing_redis_is_reported_with_an_install_hint(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    assert "conda-forge redis-server" in redis_server.missing()[-1]
