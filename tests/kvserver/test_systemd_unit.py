"""The printed unit lets the node reach the places that its flags name."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from kvserver.cli import main
from kvserver.commands import systemd_unit


@pytest.fixture(autouse=True)
def _installed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "argv", ["/opt/kv/bin/kvserver"])
    monkeypatch.setattr(sys, "executable", "/opt/kv/bin/python")
    monkeypatch.setattr(systemd_unit, "__file__", "/opt/kv/lib/systemd.py")


def added(*flags: str) -> set[str]:
    return set(systemd_unit.unit_text(flags).splitlines()) - set(systemd_unit.unit_text().splitlines())


@pytest.mark.parametrize("kind", ["backup", "wal", "data"])
def test_systemd_unit_gets_environment_mount_and_write_access_lines_for_a_directory_flag(kind: str) -> None:
    variable = f"Environment=ETCD_{kind.upper()}_DIR=/mnt/x"
    assert added(f"--{kind}-dir", "/mnt/x") == {variable, "RequiresMountsFor=/mnt/x", "ReadWritePaths=-/mnt/x"}


@pytest.mark.parametrize(
    ("flag", "lines"),
    [
        ("--log-outputs=stderr,/dev/null,/var/log/kv/node.log", {"ReadWritePaths=-/var/log/kv"}),
        ("--backup-dir=/mnt/100% safe", {'ReadWritePaths="-/mnt/100%% safe"'}),
        ("--data-dir=/var/lib/kvserver/data", set()),
        ("--cert-dir=/etc/kvserver", set()),
        ("--peer-key-file=/home/ada/key.pem", {"ProtectHome=read-only"}),
        ("--auth-token=jwt,priv-key=/home/ada/key.pem", {"ProtectHome=read-only"}),
        ("--initial-snapshot=/tmp/backup.db", {"PrivateTmp=no"}),
    ],
)
def test_systemd_unit_relaxes_sandboxing_only_for_paths_that_need_it(flag: str, lines: set[str]) -> None:
    assert {line for line in added(flag) if not line.startswith(("Environment", "Requires"))} == lines


def test_systemd_unit_makes_paths_from_a_config_file_writable(tmp_path: Path) -> None:
    path = tmp_path / "node.yaml"
    path.write_text("wal-dir: /mnt/log")
    assert added(f"--config-file={path}") >= {f"Environment=ETCD_CONFIG_FILE={path}", "ReadWritePaths=-/mnt/log"}


@pytest.mark.parametrize(
    ("flag", "message"),
    [
        ("--backup-dir=backups", "backups is relative"),
        ("--backups-dir=/b", "did you mean --backup-dir"),
        ("--name=a\nb", "control character"),
        ("--port=1", "--listen-client-urls"),
    ],
)
def test_systemd_unit_prints_an_error_and_no_unit_for_an_invalid_flag(
    flag: str, message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["systemd-unit", flag]) == 2
    printed = capsys.readouterr()
    assert not printed.out
    assert message in printed.err
