"""The comparison of the five recipes with etcd runs its loads, and writes each ratio under its route."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from tests.bench.cases import CLUSTER
from tests.bench.cluster.loads import LOADS, measure
from tests.bench.cluster.secured import SecuredBenchCluster
from tests.bench.cluster.tables import ROUTES
from tests.bench.servers import BenchCluster
from tests.tools.bench_pages import pages
from tests.tools.bench_pages.sample_runs import EVERYTHING, FACTS, run_of

pytestmark = pytest.mark.slow


@pytest.mark.processes
@pytest.mark.parametrize("new_cluster", [BenchCluster, SecuredBenchCluster])
def test_every_load_completes_its_operations(tmp_path: Path, new_cluster: type[BenchCluster]) -> None:
    with closing(new_cluster("kvserver", tmp_path / "cluster", 1)) as server:
        for load in LOADS.values():
            assert measure(load, server, server.url, server.url, seconds=0) > 0


def test_results_show_each_route_and_the_manual_quotes_the_follower() -> None:
    places = pages.updated({}, pages.Runs([run_of(EVERYTHING), run_of(CLUSTER, 3)]))
    secured = {"kvserver-secured": [0.005], "etcd-secured": [0.002]}
    by_route = {
        route.name: {"kvserver": [0.0001, seconds, 9], "etcd": [0.002]} | secured
        for route, seconds in zip(ROUTES, (0.001, 0.002, 0.004), strict=True)
    }
    run = {"environment": FACTS, "rounds": 3, "cluster": {"lock and release": by_route}}
    busy = {"kvserver-secured": [0.7], "etcd-secured": [0.9]}
    run["cores"] = {"lock and release": dict.fromkeys(by_route, busy)}
    places = pages.updated(places, pages.Runs([run]))
    assert places["three-members"].splitlines()[2:] == [
        "| puts from 100 connections | 3/s | etcd | 2/s | 1.50 |",
        "| cores that those puts kept busy | 3.00 | etcd | 2.00 | |",
        "| reads from 100 connections | 3/s | etcd | 2/s | 1.50 |",
        "| lock and release | 4.00 ms | etcd | 2.00 ms | 0.50 |",
        "",
        "These figures are from version 1.0.",
    ]
    assert "| lock and release, with TLS and users | 3 | 5.00 ms | etcd | 0.40 |" in places["headlines"]
    row = "| lock and release | **2.00** (1.00, 2.00) | **1.00** (2.00, 2.00) | **0.50** (4.00, 2.00) |"
    assert row in places["cluster"]
    assert places["cluster-secured"].splitlines()[2:] == [
        "| lock and release, through the leader | **1.00** (2.00, 2.00) | **0.40** (5.00, 2.00) | -60 % | 0.70, 0.90 |",
        "| lock and release, through a follower | **0.50** (4.00, 2.00) | **0.40** (5.00, 2.00) | -20 % | 0.70, 0.90 |",
    ]
    assert "kvserver 1.0" in places["cluster-machine"]
