"""The outbox and the inbox for Django. Its settings are global, so the tests run in a process for each database."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.recipes.outbox.nested_pytest import PLUGINS

pytestmark = pytest.mark.slow

HERE = Path(__file__).resolve().parent


def run_contract(node, url: str, *options: str) -> None:
    command = [sys.executable, "-m", "pytest", "-q", "--noconftest", *PLUGINS, *options, HERE / "django_contract.py"]
    environment = {**os.environ, "KVCTL_ENDPOINTS": node.endpoint, "DATABASE_URL": url}
    environment["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"
    ended = subprocess.run(command, cwd=HERE.parents[2], env=environment, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stdout + ended.stderr


@pytest.mark.processes
def test_django_events_and_claims_commit_with_their_transaction(node, sqlite_url):
    run_contract(node, sqlite_url, "-k", "effect_once")


@pytest.mark.processes
def test_django_outbox_meets_the_contract(node, url):
    run_contract(node, url)
