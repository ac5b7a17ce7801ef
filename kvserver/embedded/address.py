"""Where an embedded server listens, and how it publishes that to its clients."""

from __future__ import annotations

import os
import secrets
from contextlib import suppress
from urllib.parse import quote

from kvserver.config import address_of
from kvserver.system.embedded_files import EmbeddedFiles

_UNPUBLISHED = "address.new"
"""The address until the server is ready. It is relative, so the folder's path may be of any length."""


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

    def publish(self, bound_url: str) -> None:
        """Let clients find the server."""
        if not self._files.uses_socket:
            with open(_UNPUBLISHED, "wb") as file:
                file.write(b"%d %s" % (address_of(bound_url).port, self.credential))
        os.replace(_UNPUBLISHED, self._files.address)

    @property
    def is_published(self) -> bool:
        """Whether clients can find the server."""
        return os.path.exists(self._files.address)

    def withdraw(self) -> None:
        """Make new clients wait for the next server."""
        # Windows cannot delete a file that a client is reading. That client's connection then fails, and it retries.
        with suppress(FileNotFoundError, PermissionError):
            os.unlink(self._files.address)
