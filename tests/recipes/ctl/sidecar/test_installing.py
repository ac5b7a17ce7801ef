"""Processes that install the same template take turns."""

from __future__ import annotations

import errno
import os
from pathlib import Path
from unittest.mock import Mock

import pytest

from kvserver.system import file_lock
from kvserver.system.file_lock import try_lock_temporary
from recipes.ctl.sidecar.template import installing
from recipes.ctl.sidecar.template.installing import InstallError, install
from recipes.ctl.sidecar.template.targets import TargetFile


@pytest.fixture
def target(tmp_path: Path) -> TargetFile:
    return TargetFile(Path("template"), tmp_path / "a.conf")


def test_install_excludes_other_installs_of_the_same_file_only(
    target: TargetFile, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def install_meanwhile(*arguments: object) -> None:
        monkeypatch.undo()
        with pytest.raises(InstallError, match="another process still holds"):
            install({target: b"second"}, {}, 0)
        assert install({TargetFile(target.source, tmp_path / "b.conf"): b""}, {}, 0)

    monkeypatch.setattr(installing, "_run", install_meanwhile)
    assert install({target: b"first"}, {}, 0) == [target]
    assert target.destination.read_bytes() == b"first"
    assert sorted(os.listdir(tmp_path)) == ["a.conf", "b.conf"]


def test_install_waits_for_another_and_does_not_repeat_it(target: TargetFile, monkeypatch: pytest.MonkeyPatch) -> None:
    lock = try_lock_temporary(str(installing._sibling(target, "lock")))
    assert lock is not None

    def finish_other_install(seconds: float) -> None:
        target.destination.write_bytes(b"same")
        lock.close()

    monkeypatch.setattr(installing, "time", Mock(monotonic=lambda: 0, sleep=finish_other_install))
    assert install({target: b"same"}, {}, 1) == []


def test_install_works_on_a_file_system_without_locks(target: TargetFile, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pytest.importorskip("fcntl"), "flock", Mock(side_effect=OSError(errno.ENOLCK, "no locks")))
    assert install({target: b"new"}, {}, 0) == [target]
    assert os.listdir(target.destination.parent) == ["a.conf"]


def test_lock_file_of_another_user_does_not_block(target: TargetFile, monkeypatch: pytest.MonkeyPatch) -> None:
    installing._sibling(target, "lock").touch()
    # The error is mocked, because file modes would not stop a test that runs as root.
    monkeypatch.setattr(file_lock, "try_lock", Mock(side_effect=OSError(errno.EACCES, "permission denied")))
    assert install({target: b"new"}, {}, 0) == [target]
    assert os.listdir(target.destination.parent) == ["a.conf"]
