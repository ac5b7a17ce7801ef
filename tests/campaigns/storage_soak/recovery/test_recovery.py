"""The short form of the recovery soak; ``make campaign NAME=storage-recovery`` is the long form."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.campaigns.storage_soak.recovery.volumes import can_mount

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.timeout(600)]


def _soak(members: int, *phases: str) -> None:
    command = [sys.executable, "-m", "tests.campaigns.storage_soak.recovery", "--quota-kib=512", "--disk-mib=16"]
    command += ["--seed=1", f"--members={members}", "--phases", *phases]
    done = subprocess.run(command, cwd=Path(__file__).parents[4], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert all(f"{phase} on {members}" in done.stdout for phase in phases)


def test_single_member_cluster_recovers_after_its_storage_quota_fills_up() -> None:
    _soak(1, "plain-keys", "failing-jobs", "dead-letters", "topic-messages")


@pytest.mark.release
def test_three_members_recover_from_full_disks() -> None:
    if not can_mount():
        pytest.skip("a private mount namespace is not permitted")
    _soak(3, "history", "foreign-file")
