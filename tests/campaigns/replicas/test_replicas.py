"""A short run of the replicas campaign. It has its own process, because it changes the server's limits."""

from __future__ import annotations

import subprocess
import sys

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.processes]


def run_campaign(*arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "tests.campaigns.replicas", "--seed=1", *arguments]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def test_replicas_agree_on_every_path() -> None:
    done = run_campaign("--runs=10")
    assert done.returncode == 0, done.stderr + done.stdout
    for checked in (
        "backups",
        "entries",
        "events",
        "hashes",
        "installed snapshots",
        "lease verdicts",
        "reads",
        "restarts",
    ):
        assert checked in done.stdout


@pytest.mark.release
@pytest.mark.parametrize(
    ("bug", "failure"),
    [
        ("follower-skips-txns", "wrong revision after entry"),
        ("snapshot-detaches-keys", "wrong leased keys after entry"),
        ("backup-sorts-leases-by-id", "keys out of order"),
        ("lease-check-skips-new-keys", "PermissionDeniedError"),
        ("lease-cache-outlives-a-revocation", "PermissionDeniedError"),
        ("watchers-miss-a-snapshot", "wrong events"),
    ],
)
def test_short_run_finds_a_planted_bug(bug: str, failure: str) -> None:
    # The campaign stops at its first violation. Some of these bugs show in only one of dozens of runs.
    done = run_campaign("--runs=300", f"--planted={bug}")
    assert done.returncode == 1
    assert failure in done.stderr


@pytest.mark.release
def test_seed_always_produces_the_same_run() -> None:
    assert run_campaign("--runs=3").stdout == run_campaign("--runs=3").stdout != ""
