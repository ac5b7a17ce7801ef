"""Installs new files: write them next to the old ones, check, rename and reload; on failure, roll back.

A backup of each old file, or a marker if there was none, exists from before the rename until after the reload. A
leftover one means that the process was killed in between: the file may be unchecked or not loaded, so it is
reinstalled. These files need fixed names, so processes that install the same file take turns, through a lock file.

A file that is a mount point, such as ``/etc/hosts`` in a container, cannot be replaced; it is overwritten in place.
"""

from __future__ import annotations

import errno
import os
import shlex
import shutil
import signal
import stat
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path

from kvserver.limits import INPUT_LARGE_FILE_BYTES_MAX
from kvserver.system import disk_sync
from kvserver.system.bounded_input import read_file
from kvserver.system.file_lock import try_lock_temporary
from recipes._runtime.loggers import get_logger
from recipes.ctl.sidecar.template.targets import TargetFile

logger = get_logger(__name__)

NEW_FILE = "{file}"
"""Placeholder in a check command for the new file, before the rename. A check without it runs after the rename."""

OUTPUT_BYTES_MAX = 4096
"""How much trailing output of a failed check or reload is shown."""

_LOCK_POLL_SECONDS = 0.05

# These extended attributes are valid only for the old content, so they are not copied.
_CONTENT_ATTRIBUTES = {"security.capability", "security.evm", "security.ima"}


class InstallError(Exception):
    """A check or a reload failed, or another process is installing the same file.

    Attributes:
        output: The lines that the failed command printed.
    """

    def __init__(self, text: str, output: Sequence[str] = ()) -> None:
        super().__init__(text)
        self.output = output


def content_of(path: Path) -> bytes | None:
    """Return a file's content, or None if it does not exist."""
    try:
        return read_file(path, INPUT_LARGE_FILE_BYTES_MAX)
    except FileNotFoundError:
        return None


def install(contents: Mapping[TargetFile, bytes], environ: Mapping[str, str], seconds: float) -> list[TargetFile]:
    """Install files that share a reload command, all or nothing. Return the files that changed.

    Args:
        contents: The new content of each file.
        environ: The environment of the commands.
        seconds: The timeout for each command, and for the wait for another process that is installing a file.

    Raises:
        InstallError: A command or that wait failed. The old files have been restored.
        OSError: A file cannot be written. The old files have been restored.
    """
    outdated = [target for target, content in contents.items() if not _is_installed(target, content)]
    with ExitStack() as locks:
        # Take the locks in sorted order, which prevents deadlocks between processes.
        for path in sorted({_sibling(target, "lock") for target in outdated}):
            locks.enter_context(_lock(path, seconds))
        # The previous holder of a lock may have installed the same content.
        changed = [target for target in outdated if not _is_installed(target, contents[target])]
        if changed:
            _install(changed, contents, environ, seconds)
    return changed


def _lock(path: Path, seconds: float) -> ExitStack:
    deadline = time.monotonic() + seconds
    while (lock := try_lock_temporary(str(path))) is None:
        if time.monotonic() >= deadline:
            raise InstallError(f"another process still holds {path}: run only one kvctl template for each file")
        time.sleep(_LOCK_POLL_SECONDS)
    return lock


def _install(
    changed: Sequence[TargetFile], contents: Mapping[TargetFile, bytes], environ: Mapping[str, str], seconds: float
) -> None:
    with ExitStack() as undo:
        for target in changed:
            new = _sibling(target, "new")
            undo.callback(new.unlink, missing_ok=True)
            _write(new, contents[target], target.destination, target.mode)
            if NEW_FILE in target.check:
                quoted = f'"{new}"' if sys.platform == "win32" else shlex.quote(str(new))
                _run([target.check.replace(NEW_FILE, quoted)], environ, seconds)
        for target in changed:
            _replace(target, undo)
        checks = dict.fromkeys(target.check for target in contents if NEW_FILE not in target.check)
        _run([*checks, changed[0].reload], environ, seconds)
        undo.pop_all()
    for target in changed:
        _sibling(target, "old").unlink(missing_ok=True)
        _sibling(target, "none").unlink(missing_ok=True)


def _is_installed(target: TargetFile, content: bytes) -> bool:
    if content_of(target.destination) != content or _is_unfinished(target):
        return False
    return sys.platform == "win32" or target.mode in (None, stat.S_IMODE(target.destination.stat().st_mode))


def _is_unfinished(target: TargetFile) -> bool:
    return _sibling(target, "old").exists() or _sibling(target, "none").exists()


def _sibling(target: TargetFile, role: str) -> Path:
    """Return a hidden sibling path that matches neither ``*`` nor ``*.conf``."""
    return target.destination.with_name(f".{target.destination.name}.kvctl-{role}")


def _replace(target: TargetFile, undo: ExitStack) -> None:
    """Rename the new file into place, such that a rollback needs no free disk space."""
    path = target.destination
    old = _sibling(target, "old")
    if not _is_unfinished(target) and (present := content_of(path)) is not None:
        copy = _sibling(target, "copy")
        undo.callback(copy.unlink, missing_ok=True)
        _write(copy, present, path, None)
        copy.replace(old)
    if not old.exists():
        mark = _sibling(target, "none")
        mark.touch()
        undo.callback(mark.unlink, missing_ok=True)
        undo.callback(path.unlink, missing_ok=True)
    else:
        undo.callback(_restore, old, path)
    _move(_sibling(target, "new"), path)


def _restore(old: Path, path: Path) -> None:
    if content_of(old) == content_of(path) and old.stat().st_mode == path.stat().st_mode:
        # The destination still matches the backup, so only delete the backup. Moving it back could fail, because the
        # destination may not be replaceable.
        old.unlink()
    else:
        _move(old, path)


def _move(source: Path, path: Path) -> None:
    """Rename a file; or copy it into place, if the destination is a mount point."""
    try:
        source.replace(path)
    except OSError as error:
        if error.errno != errno.EBUSY:
            raise
        # EBUSY means that the destination is a mount point, so copy the content into the existing file. Truncate the
        # file only after writing, so that readers never see it empty.
        with open(source, "rb") as new, open(path, "r+b") as file:
            if source.stat().st_mode != path.stat().st_mode:
                shutil.copymode(source, path)
            shutil.copyfileobj(new, file)
            file.truncate()
            file.flush()
            disk_sync.fsync(file.fileno())
        source.unlink()


def _write(path: Path, content: bytes, like: Path, mode: int | None) -> None:
    """Write and fsync a file. Copy the owner, attributes and default mode from ``like``, if it exists."""
    model = like.stat() if like.exists() else None
    if mode is None and model is not None:
        mode = stat.S_IMODE(model.st_mode)
    path.unlink(missing_ok=True)
    with open(path, "xb", opener=lambda name, flags: os.open(name, flags, 0o666 if mode is None else 0o600)) as file:
        if sys.platform != "win32":
            if model is not None:
                try:
                    os.fchown(file.fileno(), model.st_uid, model.st_gid)
                except PermissionError:
                    owner = f"{model.st_uid}:{model.st_gid}"
                    raise PermissionError(f"{like} belongs to {owner}: run kvctl as that user and group") from None
                _copy_attributes(like, path)
            if mode is not None:
                os.fchmod(file.fileno(), mode)
        file.write(content)
        file.flush()
        disk_sync.fsync(file.fileno())


def _copy_attributes(source: Path, path: Path) -> None:
    """Copy extended attributes, such as an SELinux label. Only failure to keep the ACL (``system.*``) is an error."""
    if sys.platform == "linux":
        wanted = _attributes(source)
        present = _attributes(path)
        # Reverse order sets the user.* attributes before the ACL (system.*), which could remove the write permission
        # that they need.
        for name in sorted((wanted.keys() | present.keys()) - _CONTENT_ATTRIBUTES, reverse=True):
            is_acl = name.startswith("system.")
            try:
                if name in wanted and wanted[name] != present.get(name):
                    os.setxattr(path, name, wanted[name])
                elif name not in wanted and is_acl:
                    # Remove an ACL that the new file has inherited from its directory.
                    os.removexattr(path, name)
            except OSError as error:
                if is_acl:
                    raise OSError(f"cannot preserve the ACL of {source}: {error.strerror}") from None
                logger.warning("%s: cannot preserve the extended attribute %s: %s", source, name, error.strerror)


def _attributes(path: Path) -> dict[str, bytes]:
    if sys.platform != "linux":
        return {}
    try:
        return {name: os.getxattr(path, name) for name in os.listxattr(path)}
    except OSError as error:
        if error.errno != errno.ENOTSUP:
            raise
        return {}


def _run(commands: Sequence[str], environ: Mapping[str, str], seconds: float) -> None:
    """Run shell commands in sequence. Background processes that they start, such as a server, keep running."""
    for command in filter(None, commands):
        # Capture the output in a file, because a server that the command starts would hold a pipe open.
        with tempfile.TemporaryFile() as output:
            process = subprocess.Popen(
                command,
                shell=True,
                env=environ,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
            try:
                if process.wait(seconds) == 0:
                    continue
                outcome = f"failed with exit code {process.returncode}"
            except subprocess.TimeoutExpired:
                if sys.platform == "win32":
                    process.kill()
                else:
                    os.killpg(process.pid, signal.SIGKILL)
                process.wait()
                outcome = f"was killed after {seconds:g} s (--reload-timeout)"
            output.seek(max(0, output.seek(0, os.SEEK_END) - OUTPUT_BYTES_MAX))
            said = output.read(OUTPUT_BYTES_MAX).decode(errors="replace")
            raise InstallError(f"{command!r} {outcome}", said.rstrip().splitlines())
