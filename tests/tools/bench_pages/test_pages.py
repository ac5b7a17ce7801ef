"""Figures of a run become tables, with nothing typed by hand."""

from __future__ import annotations

import pytest

from tests.bench.cases import CLUSTER, PARTS
from tests.tools.bench_pages import pages
from tests.tools.bench_pages.pages import Runs
from tests.tools.bench_pages.sample_runs import EVERYTHING, run_of

pytestmark = pytest.mark.slow


def test_each_benchmark_case_belongs_to_a_group_listed_in_the_command_line_help() -> None:
    assert {case.part for case in (*EVERYTHING, *CLUSTER)} == set(PARTS)


def test_benchmark_results_are_rendered_into_the_expected_markdown_table_rows() -> None:
    tables = pages.tables(Runs([run_of(EVERYTHING), run_of(CLUSTER, 3)]))
    assert "| put, 1 client | 3 | 2 | 1.50 | 3 | 2 | 1.50 |" in tables["calls"]
    assert "| txn (compare, put), 10 connections x 100 calls | 3 | 2 | 1.50 | | | |" in tables["calls"]
    assert "| geometric mean of these six | | | 1.50 | | | 1.50 |" in tables["calls"]
    assert "| range, 100 connections | 3 | 2 | 1.50 | 3 | 2 | 1.50 |" in tables["encrypted"]
    assert "| 500 clients connect at once | 3 | 2 | 1.50 | | | |" in tables["encrypted"]
    assert "| a range of 100,000 keys | 3.0 | 2.0 | 3.0 | 2.0 |" in tables["tails"]
    assert "| a range of 100,000 keys | 3.0 | 2.0 | 3.0 | 2.0 | up to 3 |" in tables["longest"]
    assert "sent to a member that lags" in tables["tails"]
    assert "| put, 3 ops/s | 3.00 | 2.00 |" in tables["fixed"]
    assert "| 10,000,000 keys: time a key (microseconds) | 3.0 | 3.00 | 2.0 | 2.00 |" in tables["size"]
    assert "| 10,000,000 keys: restart after kill -9 (s) | 3.00 | 2.00 |" in tables["restarts"]
    assert "resident memory" not in tables["restarts"]
    assert "2026-01-31" in tables["machine"]


def test_a_run_at_large_scale_describes_its_own_machine() -> None:
    large = tuple(case for case in EVERYTHING if case.part == "size")
    assert set(pages.tables(Runs([run_of(large)]))) == {"size-machine", "size", "restarts"}


def test_bench_geometric_mean_is_blank_when_a_row_is_missing() -> None:
    six = tuple(case for case in EVERYTHING if case.name.startswith(("put", "range")) and case.part == "calls")
    assert "| geometric mean of these six | | | | | | |" in pages.tables(Runs([run_of(six[1:])]))["calls"]


def test_benchmark_page_update_replaces_only_the_tables_that_the_run_measured() -> None:
    tails = tuple(case for case in EVERYTHING if case.part == "tails")
    found = pages.tables(Runs([run_of(tails)]))
    assert set(found) == {"machine", "tails", "longest"}
    page = "before\n<!-- bench tails -->\nold\n<!-- end -->\n<!-- bench calls -->\nstays\n<!-- end -->\n"
    written = pages.with_figures(page, found)
    assert "old" not in written
    assert found["tails"] in written
    assert "stays" in written
    assert pages.with_figures(written, found) == written
