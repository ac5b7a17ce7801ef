"""Creates the directory of an embedded server, and checks who owns it."""

from __future__ import annotations

import os
import sys
from contextlib import suppress

from kvserver.system.embedded_files import EmbeddedFiles


def prepare_directory(files: EmbeddedFiles) -> None:
    """Create the data directory and its private folder, unless they exist.

    Raises:
        OSError: They cannot be created, or belong to another user. Only root may use another user's server.
    """
    if sys.platform != "win32" and os.geteuid() == 0 and os.path.exists(files.server_lock):
        return  # nothing has to be created, so the owner is checked only if a server must be started
    check_owner(files)
    _create_private(files.folder)
    check_owner(files)  # another user may have been faster


def check_owner(files: EmbeddedFiles) -> None:
    """Raise ``PermissionError`` for another user's directory: a server would leave files that its owner cannot open."""
    if sys.platform == "win32":
        return
    user = os.geteuid()
    allowed = {
        files.data_dir: (user, 0),  # a mounted volume often belongs to root
        files.folder: (user,),
        os.path.join(files.data_dir, "member"): (user,),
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
    with suppress(FileExistsError):  # another client was faster; if it is a file, the next step reports that
        if sys.platform == "win32":
            from kvserver.system import windows

            windows.create_private_directory(path)
        else:
            os.mkdir(path, 0o700)
            _sync_directory(parent)  # the server syncs only the directories that it creates itself


def _sync_directory(path: str) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
