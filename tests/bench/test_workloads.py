"""The benchmark of the recipes runs real processes, counts no broken run, and writes only its own tables."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from tests.bench.load import LoadError
from tests.bench.servers import BenchServer
from tests.bench.workloads import latency, programs, rates, reads
from tests.tools.bench_pages import pages
from tests.tools.bench_pages.sample_runs import FACTS

pytestmark = [pytest.mark.slow, pytest.mark.release]


@pytest.fixture
def server(tmp_path: Path) -> Iterator[BenchServer]:
    with closing(BenchServer("kvserver", tmp_path / "data")) as started:
        yield started


@pytest.mark.processes
def test_client_library_benchmark_measures_reads_locks_and_queue_workers_on_a_real_server(server: BenchServer) -> None:
    assert tuple(reads.measure(server, 300)) == reads.READS
    assert latency.measure(server.endpoint, 2)[latency.WAKE_UP] > 0
    programs.fill_queue(server.endpoint, 500)
    for rate in (rates.ASYNC_LOCK, replace(rates.QUEUE_THREADS, processes=2)):
        before = server.revision()
        done = 0.2 * rates.measure(rate, rate.program, server.endpoint, 0.2)
        # A queue worker can claim items for all of its threads in a single txn.
        most_a_revision = 10 if rate.backlog else 1
        assert done < most_a_revision * (server.revision() - before)


@pytest.mark.processes
def test_client_library_benchmark_fails_when_it_runs_out_of_work_or_a_client_exits(server: BenchServer) -> None:
    with pytest.raises(LoadError, match="the backlog of 1 was done"):
        rates.measure(replace(rates.PUT, backlog=1), rates.PUT.program, server.endpoint, 1)
    with pytest.raises(LoadError, match="a client process ended"):
        rates.measure(rates.PUT, partial(programs.blocking_worker, threads=0, seconds=0), server.endpoint, 1)


def test_client_library_benchmark_fills_its_tables_and_leaves_unmeasured_cells_blank(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    figures = {
        rates.PUT.name: {"kvserver-1": [900, 1000, 5000], "etcd-1": [500]},
        rates.QUEUE_1.name: {"kvserver-3": [400]},
        rates.QUEUE_10.name: {"kvserver-3": [1000]},
        reads.PAST: {"etcd-3": [9.87]},
    }
    run, page = tmp_path / "run.json", tmp_path / "page.md"
    run.write_text(json.dumps({"environment": FACTS, "rounds": 3, "workloads": figures}))
    kept = {"machine": "last year's\n", "calls": f"| {pages.MEAN} | | | 3.19 | | | 2.03 |\n"}
    places = kept | dict.fromkeys(("recipes", "past-reads"), "")
    page.write_text("".join(f"<!-- bench {name} -->\n{text}<!-- end -->\n" for name, text in places.items()))
    monkeypatch.setattr(pages, "pages", lambda: [page])
    assert pages.main([str(run)]) == 0
    written = {place[2]: place[3] for place in pages.PLACE.finditer(page.read_text())}
    assert written.items() > kept.items()
    assert "| put, 1 task | 1,000 | 500 | | |" in written["recipes"]
    assert "| queue, 1 process, empty handler | | | 400 | |" in written["recipes"]
    assert "keys, a revision ago | | | | 9.9 |" in written["past-reads"]
