"""A run of some rows or columns keeps the other figures, and each figure keeps its version."""

from __future__ import annotations

from tests.bench import pages
from tests.bench.test_pages import FACTS
from tests.bench.workloads.rates import QUEUE_1


def write(places: dict[str, str], version: str, **figures: object) -> dict[str, str]:
    run = {"environment": FACTS | {"kvserver": version}, "rounds": 3, **figures}
    return pages.updated(places, pages.Runs([run]))


def race(rate: int) -> dict[str, object]:
    results = {"kvserver": {"": [[rate, 1, 1]]}, "A": {"": [[100, 1, 1]]}, "B": {"": [[200, 1, 1]]}}
    return {"headlines": ["A", "B"], "is_latency": False, "results": results}


def test_a_run_of_one_row_keeps_the_others_until_the_next_full_run() -> None:
    places = write({}, "1.0", coordination={"reload": race(100), "lock": race(100)})
    for version in ("2.0", "3.0"):
        places = write(places, version, coordination={"reload": race(400)}, scope="reload")
    assert places["headlines"].splitlines()[2:] == [
        "| reload | A | 4.00 | 3.0 |",
        "| reload | B | 2.00 | 3.0 |",
        "| lock | A | 1.00 | 1.0 |",
        "| lock | B | 0.50 | 1.0 |",
    ]
    assert "| reload | B | 400 | 200 | 2.00 |\n| lock | A | 100 | 100 | 1.00 |" in places["coordination"]
    whole, repeated = places["coordination-machine"].split("\n\n")
    assert "kvserver 1.0" in whole
    assert repeated.startswith("The figures for reload are from a later run.\nMeasured on 2026-01-31: kvserver 3.0")
    places = write(places, "4.0", coordination={"reload": race(100), "lock": race(100)})
    assert places["coordination-machine"].count("Measured") == 1


def test_a_run_on_three_members_keeps_the_figures_of_one_member() -> None:
    before = write({}, "1.0", workloads={QUEUE_1.name: {"kvserver-1": [11], "kvserver-3": [33]}})
    after = write(before, "2.0", workloads={QUEUE_1.name: {"kvserver-3": [44]}}, scope="three members")
    assert f"| {QUEUE_1.name} | 11 | | 44 | |" in after["recipes"]
    assert after["recipes"] == before["recipes"].replace("| 33 |", "| 44 |")
