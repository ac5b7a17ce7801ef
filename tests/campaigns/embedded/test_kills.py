"""A short, seeded run of the campaign."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.platforms.pythons import ROOT

pytestmark = [pytest.mark.processes, pytest.mark.slow]


def run_campaign(*arguments: str) -> None:
    command = [sys.executable, "-m", "tests.campaigns.embedded", "--seed=1", *arguments]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


def test_killing_embedded_servers_at_random_leaves_no_duplicate_server_orphan_or_lost_write() -> None:
    run_campaign("--kills=10", "--events=0", "--lanes=2")


def test_embedded_store_opens_with_its_writes_after_random_restores_moves_and_deletions() -> None:
    run_campaign("--kills=0", "--events=8", "--lanes=2")
