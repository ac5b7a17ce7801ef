"""Concurrent writers of a file never mix their contents, and the files of killed writers do not pile up."""

from __future__ import annotations

import errno
import os
import subprocess
import sys
from pathlib import Path
from typing import BinaryIO
from unittest import mock

import pytest

from kvserver.security.issuing import replace_file
from kvserver.system import atomic_file, disk_sync
from kvserver.system.atomic_file import AtomicFile
from tests.support.failing_sync import failing_sync
from tests.support.platforms import needs_linux, not_on_windows


def test_overlapping_writers_each_install_a_complete_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "member.crt"

    def write_meanwhile(descriptor: int) -> None:
        monkeypatch.undo()
        replace_file(path, b"the faster writer")
        assert path.read_bytes() == b"the faster writer"

    monkeypatch.setattr(disk_sync, "fsync", write_meanwhile)
    replace_file(path, b"slow")
    assert path.read_bytes() == b"slow"
    assert list(tmp_path.iterdir()) == [path]


@needs_linux("flock")
@pytest.mark.processes
def test_next_writer_removes_only_the_leftover_of_a_killed_writer(tmp_path: Path) -> None:
    path = tmp_path / "backup[1].db"
    others = {tmp_path / ".backup[1].db.mine.part", tmp_path / ".other.db.0123456789ab.part"}
    for other in others:
        other.touch()
    program = f"import os, {atomic_file.__name__} as m\nwith m.AtomicFile({str(path)!r}, is_hidden=True): os._exit(0)"
    subprocess.run([sys.executable, "-c", program], check=True)
    assert len(list(tmp_path.iterdir())) == 3
    replace_file(path, b"")
    assert set(tmp_path.iterdir()) == {path, *others}


def test_unfinished_certificate_is_hidden(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    names: list[str] = []
    monkeypatch.setattr(disk_sync, "fsync", lambda _: names.extend(os.listdir(tmp_path)))
    replace_file(tmp_path / "member.crt", b"")
    assert names[0].startswith(".")


def test_commit_works_where_an_open_file_cannot_be_renamed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def rename_if_closed(source: str, target: str) -> None:
        if not new.file.closed:
            raise OSError(errno.ETXTBSY, "Text file busy")
        os.rename(source, target)

    monkeypatch.setattr(os, "replace", rename_if_closed)
    with AtomicFile(tmp_path / "backup", is_hidden=True) as new:
        new.file.write(b"data")
        new.commit()
    assert (tmp_path / "backup").read_bytes() == b"data"


def test_without_locks_only_old_leftovers_are_removed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(atomic_file, "_try_lock", lambda file: None)
    old = tmp_path / ".backup.0123456789ab.part"
    old.touch()
    os.utime(old, (1e9, 1e9))
    with AtomicFile(tmp_path / "backup", is_hidden=True) as slow:
        replace_file(tmp_path / "backup", b"")
        slow.commit()
    assert os.listdir(tmp_path) == ["backup"]


@needs_linux("flock")
def test_writer_starts_over_if_its_file_is_removed_before_it_is_locked(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "backup"

    def lock_late(file: BinaryIO) -> bool | None:
        monkeypatch.undo()
        replace_file(path, b"fast")
        return atomic_file._try_lock(file)

    monkeypatch.setattr(atomic_file, "_try_lock", lock_late)
    replace_file(path, b"slow")
    assert path.read_bytes() == b"slow"


@not_on_windows("cannot sync a directory")
@pytest.mark.parametrize("code", [errno.EIO, errno.ENOSPC, errno.EDQUOT, errno.EROFS], ids=errno.errorcode.get)
def test_commit_fails_if_the_sync_of_the_directory_fails(tmp_path: Path, code: int) -> None:
    with failing_sync(tmp_path, code), pytest.raises(OSError, match=os.strerror(code)):
        replace_file(tmp_path / "backup", b"data")


@pytest.mark.parametrize("code", [errno.EINVAL, errno.ENOTSUP, errno.EBADF], ids=errno.errorcode.get)
def test_commit_succeeds_where_directories_cannot_be_synced(tmp_path: Path, code: int) -> None:
    with failing_sync(tmp_path, code):
        replace_file(tmp_path / "backup", b"data")
    assert (tmp_path / "backup").read_bytes() == b"data"


def test_commit_succeeds_without_the_right_to_read_the_directory(tmp_path: Path) -> None:
    denied = PermissionError(errno.EACCES, "Permission denied")
    with AtomicFile(tmp_path / "backup") as new, mock.patch("os.open", side_effect=denied):
        new.file.write(b"data")
        new.commit()
    assert (tmp_path / "backup").read_bytes() == b"data"


@pytest.mark.parametrize(("mode", "is_private"), [(0o600, True), (0o644, False)])
def test_file_for_its_owner_gets_its_own_permissions_on_windows(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mode: int, is_private: bool
) -> None:
    create = mock.Mock(side_effect=lambda path: os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL))
    monkeypatch.setattr(atomic_file, "sys", mock.Mock(platform="win32"))
    monkeypatch.setattr("kvserver.system.windows", mock.Mock(create_private_file=create), raising=False)
    replace_file(tmp_path / "member.key", b"key", mode)
    assert (create.called, (tmp_path / "member.key").read_bytes()) == (is_private, b"key")
