"""Creates the directory of an embedded server, and checks who owns it and whether it has a store."""

from __future__ import annotations

import os
import sys
from contextlib import suppress

from kvserver.system import disk_sync
from kvserver.system.embedded_files import EmbeddedFiles
from kvserver.system.textfile import readable
from recipes._runtime.environment import dangling_link

MARKER_BYTES_MAX = 1024


def prepare_directory(files: EmbeddedFiles) -> None:
    """Create the data directory and its private folder, unless they exist.

    Raises:
        OSError: They cannot be created, or belong to another user. Only root may use another user's server.
    """
    _check_links(files.data_dir)
    if sys.platform != "win32" and os.geteuid() == 0 and os.path.exists(files.server_lock):
        # Root may use another user's existing directory, so skip the ownership check here. The owner is checked later,
        # and only if a server must be started.
        return
    check_owner(files)
    _create_private(files.folder)
    # Check again, because another user may have created the directory first.
    check_owner(files)


def has_store(files: EmbeddedFiles) -> bool:
    """Return whether the directory has a write-ahead log, or is joining a cluster. Raises ``OSError`` if unreadable."""
    with suppress(FileNotFoundError, NotADirectoryError):
        if any(name.endswith(".wal") for name in os.listdir(os.path.join(files.member, "wal"))):
            return True
    return os.path.isdir(os.path.join(files.member, "cluster"))


def require_store(data_dir: str) -> None:
    """Raise ``OSError`` unless the directory has a store that is still in use, for callers that must not create one."""
    files = EmbeddedFiles(data_dir)
    check_not_moved(files)
    if not has_store(files):
        raise FileNotFoundError(
            f"there is no embedded store in {data_dir}: check the working directory, or use an absolute path"
        )


def check_not_moved(files: EmbeddedFiles) -> None:
    """Raise ``OSError`` if the operator has marked the store as moved."""
    if not os.path.exists(files.moved):
        return
    place = ""
    # The marker may be unreadable if root has written it. The error then names no destination.
    with suppress(PermissionError), open(files.moved, "rb") as marker:
        place = marker.read(MARKER_BYTES_MAX).decode(errors="replace").strip()
    raise OSError(
        f"this store has moved to {readable(place) or 'a cluster'}, according to {files.moved}: change the endpoints"
    )


def check_never_used(files: EmbeddedFiles) -> None:
    """Raise ``OSError`` if a directory without a store shows that it has had one."""
    _check_links(files.member)
    if os.path.exists(files.created):
        raise FileNotFoundError(
            f"its store is missing from {files.member}: put it back, or delete the whole directory to start empty"
        )


def _check_links(path: str) -> None:
    if (link := dangling_link(path)) is not None:
        raise FileNotFoundError(
            f"{link} is a link to {os.readlink(link)}, which does not exist: mount its disk, or create that directory"
        )


def check_owner(files: EmbeddedFiles) -> None:
    """Raise ``PermissionError`` for another user's directory: a server would leave files that its owner cannot open."""
    if sys.platform == "win32":
        return
    user = os.geteuid()
    allowed = {
        # The data directory may also belong to root, as a mounted volume often does.
        files.data_dir: (user, 0),
        files.folder: (user,),
        files.member: (user,),
    }
    for path, owners in allowed.items():
        try:
            owner = os.stat(path).st_uid
        except FileNotFoundError:
            continue
        if owner not in owners:
            raise PermissionError(
                f"{path} belongs to user {owner}, but this process runs as user {user}: run it as the owner, "
                "or use another directory"
            )


def _create_private(path: str) -> None:
    """Durably create a directory and its missing parents, for this user only."""
    parent = os.path.dirname(path)
    if os.path.isdir(path) or parent == path:
        return
    _create_private(parent)
    # Another client may have created the directory first. If the path is a file, the next step reports that.
    with suppress(FileExistsError):
        if sys.platform == "win32":
            from kvserver.system import windows

            windows.create_private_directory(path)
        else:
            os.mkdir(path, 0o700)
            # Sync the parent here, because the server syncs only the directories that it creates itself.
            _sync_directory(parent)


def _sync_directory(path: str) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        disk_sync.fsync(descriptor)
    finally:
        os.close(descriptor)
