"""A run of some rows or columns keeps the other figures, and each figure keeps its version."""

from __future__ import annotations

import pytest

from tests.bench.cases import CLUSTER, SIX
from tests.bench.workloads.rates import QUEUE_1
from tests.tools.bench_pages import pages, summaries
from tests.tools.bench_pages.sample_runs import FACTS, run_of

pytestmark = pytest.mark.slow


def write(places: dict[str, str], version: str, **figures: object) -> dict[str, str]:
    run = {"environment": FACTS | {"kvserver": version}, "rounds": 3, **figures}
    return pages.updated(places, pages.Runs([run]))


def race(rate: int) -> dict[str, object]:
    results = {"kvserver": {"": [[rate, 1, 1]]}, "A": {"": [[100, 1, 1]]}, "B": {"": [[200, 1, 1]]}}
    return {"is_latency": False, "results": results}


def test_a_run_of_one_row_keeps_the_others_until_the_next_full_run() -> None:
    places = write({}, "1.0", coordination={"reload": race(100), "lock": race(100)})
    for version in ("2.0", "3.0"):
        places = write(places, version, coordination={"reload": race(400)}, scope="reload")
    assert "| reload | B | 400 | 200 | 2.00 |\n| lock | A | 100 | 100 | 1.00 |" in places["coordination"]
    whole, repeated = places["coordination-machine"].split("\n\n")
    assert "kvserver 1.0" in whole
    assert repeated.startswith("This run measured only reload.\nMeasured on 2026-01-31: kvserver 3.0")
    places = write(places, "4.0", coordination={"reload": race(100), "lock": race(100)})
    assert places["coordination-machine"].count("Measured") == 1


def test_a_run_on_three_members_keeps_the_figures_of_one_member() -> None:
    before = write({}, "1.0", workloads={QUEUE_1.name: {"kvserver-1": [11], "kvserver-3": [33]}})
    after = write(before, "2.0", workloads={QUEUE_1.name: {"kvserver-3": [44]}}, scope="three members")
    assert f"| {QUEUE_1.name} | 11 | | 44 | |" in after["recipes"]
    assert after["recipes"] == before["recipes"].replace("| 33 |", "| 44 |")


def test_a_run_of_one_load_updates_the_geometric_mean_of_its_table() -> None:
    before = pages.updated({}, pages.Runs([run_of(SIX), run_of(SIX, 3)]))
    run = run_of(SIX[:1], 3) | {"scope": "one load"}
    run["rows"][0]["ratio"] = 1.5 * 2**6
    after = pages.updated(before, pages.Runs([run]))
    assert f"| {pages.MEAN} | | | 1.50 | | | 3.00 |" in after["calls"]


def test_the_manual_omits_a_row_until_it_is_measured() -> None:
    results = {"kvserver": {"": [[500, 1, 1]]}, "ZooKeeper": {"": [[250, 1, 1]]}}
    row = {"is_latency": True, "results": results}
    places = write({}, "1.0", coordination={"hot reload: validation and history": row})
    validated = "| hot reload, with validation and history | 2.00 ms | ZooKeeper | 4.00 ms | 2.00 |"
    assert places["one-member"].splitlines()[2:-2] == [validated]
    places = write(places, "1.0", coordination={"hot reload: plain put": row}, scope='"hot reload: plain put"')
    plain = "| hot reload, with a single put | 2.00 ms | ZooKeeper | 4.00 ms | 2.00 |"
    assert places["one-member"].splitlines()[2:-2] == [plain, validated]


def test_the_readme_and_the_manual_quote_the_recorded_results() -> None:
    places = {name: text.strip() for name, text in pages.present_places().items()}
    expected = summaries.summaries(places)
    assert {name: places[name] for name in expected} == expected, "python -m tests.tools.bench_pages.pages"
    assert all(f"| {quote.label} |" in places["headlines"] for quote in summaries.HEADLINES)


@pytest.mark.parametrize("name", ["headlines", "one-member"])
def test_a_summary_changes_only_when_all_its_rows_are_of_one_version(name: str) -> None:
    peers = {peer: {"": [[250, 1, 1]]} for peer in (summaries.ZOOKEEPER, summaries.NATS)}
    row = {"is_latency": True, "results": {"kvserver": {"": [[500, 1, 1]]}, **peers}}
    first, second = summaries.DISCOVERY.row, summaries.GROUP.row
    places = write({}, "1.0", coordination={first: row, second: row})
    assert places[name].count("1.0") == 1
    places = write(places, "2.0", coordination={first: row}, scope=f'"{first}"')
    assert name not in places
    places = write(places, "2.0", coordination={second: row}, scope=f'"{second}"')
    assert places[name].endswith("These figures are from version 2.0.")


def test_a_run_of_one_server_load_changes_only_its_rows() -> None:
    puts = tuple(case for case in CLUSTER if pages.words(case.name) == summaries.PUTS.row)
    before = pages.present_places()

    # A summary table is rewritten only if all its rows come from the same version, so the run uses the page's version.
    version = before["three-members"].rpartition("from version ")[2].strip().removesuffix(".")
    run = run_of(puts, 3) | {"scope": f'"{summaries.PUTS.row}"'}
    run["environment"]["kvserver"] = version
    after = pages.updated(before, pages.Runs([run]))

    lines = zip(before["calls"].splitlines(), after["calls"].splitlines(), strict=True)
    assert [new for old, new in lines if new != old] == [
        f"| {summaries.PUTS.row} | | | | 3 | 2 | 1.50 |",
        f"| {summaries.PUTS.row}: busy cores | | | | 3.00 | 2.00 | |",
    ]
    assert f"| {summaries.PUTS.label} | 3/s | etcd | 2/s | 1.50 |" in after["three-members"]
    assert "| cores that those puts kept busy | 3.00 | etcd | 2.00 | |" in after["three-members"]
