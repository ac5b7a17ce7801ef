"""Where an embedded server listens, and how it publishes that to its clients."""

from __future__ import annotations

import errno
import os
import secrets
import socket
import sys
from contextlib import suppress
from urllib.parse import quote

from kvserver.config.flag_parsing import address_of
from kvserver.errors import StartupError
from kvserver.system.embedded_files import EmbeddedFiles
from kvserver.system.file_lock import is_at

_UNPUBLISHED = "address.new"
"""The address until the server is ready. It is relative, so the folder's path may be of any length."""

OTHER_FILE_SYSTEM = (
    "choose a directory on a local file system, such as ~/data under WSL, or a named volume in Docker Desktop"
)

_NO_SOCKETS = (errno.EINVAL, errno.EIO, errno.ENOSYS, errno.ENOTSUP, errno.EOPNOTSUPP, errno.EPERM)
"""The errors of ``bind`` on a file system that cannot hold a socket."""


class Address:
    """A Unix socket, or a loopback port with a credential. The process must run in the folder of ``files``.

    Attributes:
        listen_url: The URL to bind.
        advertised_urls: The URLs for the member list; empty for the bound one.
        credential: What each connection must send first; empty for a Unix socket.
    """

    def __init__(self, files: EmbeddedFiles) -> None:
        self._files = files
        self.listen_url = f"unix://{_UNPUBLISHED}" if files.uses_socket else "http://127.0.0.1:0"
        self.advertised_urls = (f"unix://{quote(os.fsencode(files.socket))}",) if files.uses_socket else ()
        self.credential = b"" if files.uses_socket else secrets.token_hex(16).encode()
        self._published: os.stat_result | None = None

    def check_support(self) -> None:
        """Raise ``StartupError`` if the folder cannot hold the socket.

        A port is no fallback. Such file systems also ignore permissions, so any user could read its credential.
        """
        if sys.platform == "win32" or not self._files.uses_socket:
            return
        with suppress(FileNotFoundError):
            os.unlink(_UNPUBLISHED)
        try:
            with socket.socket(socket.AF_UNIX) as probe:
                probe.bind(_UNPUBLISHED)
        except OSError as error:
            if error.errno not in _NO_SOCKETS:
                raise
            raise StartupError(
                f"its file system cannot hold a Unix socket ({error.strerror}): {OTHER_FILE_SYSTEM}"
            ) from error
        os.unlink(_UNPUBLISHED)

    def publish(self, bound_url: str) -> None:
        """Let clients find the server."""
        if not self._files.uses_socket:
            with open(_UNPUBLISHED, "wb") as file:
                file.write(b"%d %s" % (address_of(bound_url).port, self.credential))
        self._published = os.stat(_UNPUBLISHED)
        os.replace(_UNPUBLISHED, self._files.address)

    @property
    def is_published(self) -> bool:
        """Whether clients can find the server."""
        return self._published is not None and is_at(self._published, self._files.address)

    def withdraw(self) -> None:
        """Make new clients wait for the next server."""
        if not self.is_published:
            # Do not delete the address file. This server has not written the file, and another server may have written
            # it by now.
            return
        # Windows cannot delete a file that a client is reading. That client's connection then fails, and it retries.
        with suppress(FileNotFoundError, PermissionError):
            os.unlink(self._files.address)
