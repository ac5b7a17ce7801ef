"""Each row of the table has its documented outcome, or is refused with an error that says why."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.recipes.pairwise.application import Application
from tests.recipes.pairwise.cases import accepted_rows, refused_rows
from tests.recipes.pairwise.journal import Journal
from tests.recipes.pairwise.oracle import UnexpectedLogError
from tests.recipes.pairwise.rules import refusal_of
from tests.recipes.pairwise.scenario import ROOT, run_row

pytestmark = [pytest.mark.slow, pytest.mark.one_server_suffices]


@pytest.mark.asyncio
@accepted_rows(lambda row: row["ending"] != "crash" and row["inbox"] != "django")
async def test_row_has_documented_outcome(row, endpoint, namespace, tmp_path):
    await run_row(row, endpoint, namespace, tmp_path)


@pytest.mark.processes
@pytest.mark.asyncio
@accepted_rows(lambda row: row["ending"] == "crash" and row["inbox"] != "django")
async def test_row_has_documented_outcome_after_crash(row, node, namespace, tmp_path):
    await run_row(row, node.endpoint, namespace, tmp_path)


@pytest.mark.processes
def test_django_rows_have_documented_outcome(node):
    tests = Path(__file__).with_name("django_rows.py")
    command = [sys.executable, "-m", "pytest", "-q", "--noconftest", "-pno:cacheprovider", tests]
    environment = {**os.environ, "KVCTL_ENDPOINTS": node.endpoint}
    ended = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stdout + ended.stderr


@pytest.mark.asyncio
@refused_rows(at_call=False)
async def test_row_is_refused_at_declaration_or_start(row, node, namespace, tmp_path):
    with pytest.raises((TypeError, ValueError), match=refusal_of(row).message):
        app = Application(row, node.endpoint, namespace, tmp_path)
        await app.start()
        await app.stop()


@pytest.mark.asyncio
@refused_rows(at_call=True)
async def test_row_is_refused_before_its_handler_runs(row, node, namespace, tmp_path):
    with pytest.raises(UnexpectedLogError, match=refusal_of(row).message):
        await run_row(row, node.endpoint, namespace, tmp_path)
    assert Journal(tmp_path).read("begin") == []
