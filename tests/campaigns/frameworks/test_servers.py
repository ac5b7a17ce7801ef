"""The short form of the server matrix; ``make campaign NAME=frameworks`` is the long form."""

from __future__ import annotations

import re
import signal
from pathlib import Path

import pytest

from tests.campaigns.frameworks import metrics, outage, servers
from tests.campaigns.frameworks.harness import running_harness
from tests.docs.guides.reader import sections
from tests.support.platforms import needs_signals
from tests.tools.pages import REFERENCE

for package in ("fastapi", "flask", "gunicorn", "uvicorn"):
    pytest.importorskip(package)

pytestmark = [pytest.mark.slow, pytest.mark.processes, needs_signals]


@pytest.mark.parametrize("name", ["uvicorn", "gunicorn-gthread", "flask"])
def test_app_server_sigterm_lets_a_running_task_finish_once(tmp_path: Path, name: str) -> None:
    with running_harness(tmp_path) as harness:
        servers.terminate(harness, servers.SERVERS[name], timed=False)


@pytest.mark.parametrize("name", ["flask", "uvicorn-run"])
def test_web_server_reload_lets_the_running_background_task_finish_and_stops_the_old_code(
    tmp_path: Path, name: str
) -> None:
    with running_harness(tmp_path) as harness:
        servers.reload(harness, servers.RELOADERS[name])


@pytest.mark.parametrize("name", ["gunicorn", "gunicorn-uvicorn", "tornado", "script"])
def test_start_during_an_outage_waits_or_fails_as_the_manual_says(tmp_path: Path, name: str) -> None:
    with running_harness(tmp_path) as harness:
        outage.start(harness, outage.WAYS[name])


def test_waiting_workers_exit_quietly_after_sigterm_during_the_import(tmp_path: Path) -> None:
    with running_harness(tmp_path) as harness:
        outage.signal_during_import(harness, outage.WAYS["uvicorn-workers"], signal.SIGTERM)


def test_waiting_workers_exit_when_their_master_is_killed(tmp_path: Path) -> None:
    with running_harness(tmp_path) as harness:
        outage.kill_master(harness, outage.WAYS["gunicorn"])


def test_every_scrape_counts_the_messages_of_all_workers(tmp_path: Path) -> None:
    with running_harness(tmp_path) as harness:
        metrics.scrape_workers(harness, metrics.SERVERS["gunicorn-preload"])


def test_manual_has_the_same_table_of_starts_during_an_outage() -> None:
    text = sections(REFERENCE / "config.md")["config#starting-during-an-outage"]
    _, _, *rows = re.findall(r"(?m)^\| ?(.*?) ?\| ?(.*?) ?\|$", text)
    assert set(rows) == {way.row for way in outage.WAYS.values()}


def test_web_app_whose_lifespan_hook_never_runs_warns_once_that_its_service_is_not_started(tmp_path: Path) -> None:
    with running_harness(tmp_path) as harness:
        servers.skip_lifespan(harness, servers.WITHOUT_LIFESPAN["uvicorn"])
