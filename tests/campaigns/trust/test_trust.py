"""The table shows only what the campaigns reported, and attributes it to the right version."""

from __future__ import annotations

import shlex
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from tests.campaigns.trust.__main__ import PAGE, RESULTS, update
from tests.campaigns.trust.catalog import CAMPAIGNS, Campaign, Lane
from tests.campaigns.trust.runner import ROOT, Result
from tests.campaigns.trust.table import Run, load, render, save
from tests.support.platforms import needs_linux

pytestmark = [pytest.mark.slow, pytest.mark.processes, needs_linux("the campaigns")]


def campaign(name: str, code: str) -> Campaign:
    return Campaign(name, name, shlex.join(["python", "-c", code]), Lane.BUSY)


def rerun(directory: Path, before: list[Campaign], now: list[Campaign], *only: str) -> tuple[list[str], str]:
    """Run after an earlier release passed. Return the campaigns that have not passed, and the page."""
    page, results = directory / "page.md", directory / "results.json"
    page.write_text("before\n<!-- campaign results -->\nold figure\n<!-- end -->\nafter\n")
    old = {each.command: Result(True, "old figure", 1) for each in before}
    save(results, [Run("1.0", "aaa", "2020-01-01", "a laptop", 61, old)])
    run = Run("2.0", "bbb", "2021-01-01", "a server")
    return update(now, list(only), run, page=page, results=results, logs=directory), page.read_text()


def test_a_partial_run_attributes_each_result_to_its_version(tmp_path: Path) -> None:
    campaigns = [campaign("kept", "exit(1)"), campaign("new", "print('Summary:', 6 * 7, 'a|b'); print('noise')")]
    remaining, page = rerun(tmp_path, campaigns, campaigns, "new")
    assert remaining == []
    assert "Version 1.0 was tested on 2020-01-01, on a laptop." in page
    assert "Version 2.0 was tested on 2021-01-01" in page
    assert "| old figure (on 1.0) |\n| new |" in page
    assert page.endswith("| 42 a\\|b (on 2.0) |\n\n<!-- end -->\nafter\n")
    assert (tmp_path / "new/output.log").read_text() == "Summary: 42 a|b\nnoise\n"


def test_runs_of_one_version_are_described_together() -> None:
    campaigns = [campaign("first", "1"), campaign("second", "2")]
    runs = [
        Run("1.0", commit, "2020-01-01", "a laptop", 90, {each.command: Result(True, "fine", 90)})
        for commit, each in zip(["aaa", "bbb"], campaigns, strict=True)
    ]
    table = render(campaigns, runs)
    assert "Version 1.0 was tested on 2020-01-01, on a laptop." in table
    assert table.count("| fine |") == 2


@pytest.mark.parametrize(
    ("broken", "shown"),
    [
        (campaign("broken", "print('Summary: fine'); exit(3)"), "failed with exit status 3"),
        (campaign("broken", "pass"), "skipped: it reported no result"),
        (replace(campaign("broken", "import signal; signal.pause()"), timeout_seconds=0.1), "timed out"),
    ],
)
def test_a_failure_replaces_the_older_figure(tmp_path: Path, broken: Campaign, shown: str) -> None:
    remaining, page = rerun(tmp_path, [broken], [broken], "broken")
    assert remaining == ["broken"]
    assert f"| **{shown}** |" in page
    assert "old figure" not in page


def test_a_changed_command_inherits_no_result(tmp_path: Path) -> None:
    remaining, page = rerun(tmp_path, [campaign("resized", "10")], [campaign("resized", "1000")])
    assert remaining == ["resized"]
    assert "| **not run** |" in page


@pytest.mark.parametrize("ending", ["signal.pause()", "os.kill(os.getpid(), signal.SIGKILL)"])
def test_a_killed_campaign_leaves_no_daemon(ending: str) -> None:
    start_daemon = "print(subprocess.Popen(['sleep', '600'], start_new_session=True).pid, flush=True)"
    code = f"import os, signal, subprocess; {start_daemon}; {ending}"
    command = [sys.executable, "-m", "tests.campaigns.trust.supervisor", sys.executable, "-c", code]
    with subprocess.Popen(command, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as supervisor:
        assert supervisor.stdout is not None
        daemon = int(supervisor.stdout.readline())
    assert supervisor.returncode != 0
    assert not Path(f"/proc/{daemon}").exists()


def test_the_page_shows_the_stored_results() -> None:
    assert render(CAMPAIGNS, load(RESULTS, CAMPAIGNS)) in PAGE.read_text()
