"""A short run of the power-loss campaign, and the proof that it detects a missing sync."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.campaigns.power_loss.disk import Content, Disk
from tests.campaigns.power_loss.trace import parse
from tests.campaigns.summary import find_summary

pytestmark = [
    pytest.mark.slow,
    pytest.mark.processes,
    pytest.mark.skipif(shutil.which("strace") is None, reason="strace is not installed"),
]


def run_campaign(tmp_path: Path, *arguments: str) -> tuple[int, str]:
    command = [sys.executable, "-m", "tests.campaigns.power_loss", "--seed=1", *arguments]
    environment = os.environ | {"TMPDIR": str(tmp_path)}
    done = subprocess.run(command, env=environment, stdout=subprocess.PIPE, text=True, check=False)
    return done.returncode, done.stdout


def test_writes_restores_and_backups_survive_power_losses(tmp_path: Path) -> None:
    code, output = run_campaign(tmp_path, "--images=6", "--scenarios", "single", "restore-wal-dir", "snapshot-save")
    assert code == 0, output
    assert find_summary(output).endswith("power losses in 3 scenarios; 0 violations")


@pytest.mark.parametrize(
    ("scenario", "paths", "failure"),
    [
        ("initial-snapshot", r"\.wal$", "acknowledged writes are lost"),
        pytest.param("restore", "/disk$", "acknowledged writes are lost", marks=pytest.mark.release),
        pytest.param("snapshot-save", r"\.part$", "kvctl snapshot status failed", marks=pytest.mark.release),
        pytest.param("snapshot-save", "/disk$", "the reported backup is missing", marks=pytest.mark.release),
        pytest.param("scheduled-backups", "/disk$", "the reported backup is missing", marks=pytest.mark.release),
    ],
)
def test_campaign_detects_a_missing_sync(tmp_path: Path, scenario: str, paths: str, failure: str) -> None:
    code, output = run_campaign(tmp_path, "--images=1", f"--scenarios={scenario}", f"--ignore-syncs={paths}")
    assert code == 1
    assert failure in output


def test_sync_does_not_cover_a_write_that_overlaps_it() -> None:
    path = "".join(f"\\x{byte:02x}" for byte in b"/disk/file")
    lines = [
        f'1 openat(AT_FDCWD, "{path}", O_WRONLY|O_CREAT, 0600) = 3<{path}>',
        f'1 write(3<{path}>, "\\x61", 1) = 1',
        f"2 fsync(3<{path}> <unfinished ...>",
        f'1 write(3<{path}>, "\\x62", 1) = 1',
        "2 <... fsync resumed>) = 0",
        f"2 fsync(3<{path}>) = -1 EIO (Input/output error)",
    ]
    disk = Disk(Path("/disk"))
    for call in parse(lines):
        disk.apply(call)
    assert disk.image(lambda kind: False) == {}
    assert disk.image(lambda kind: kind == "name") == {Path("file"): Content(b"a", 1)}
    assert disk.image(lambda kind: kind != "sector") == {Path("file"): Content(b"a", 2)}
    assert disk.image(lambda kind: True) == {Path("file"): Content(b"ab", 2)}
