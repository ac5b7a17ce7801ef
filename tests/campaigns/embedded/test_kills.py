"""A short, seeded run of the campaign."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.platforms.pythons import ROOT

pytestmark = [pytest.mark.processes, pytest.mark.slow]


def test_killing_embedded_servers_at_random_leaves_no_duplicate_server_orphan_or_lost_write() -> None:
    command = [sys.executable, "-m", "tests.campaigns.embedded", "--kills=10", "--lanes=2", "--seed=1"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
