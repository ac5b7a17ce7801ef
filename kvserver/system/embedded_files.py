"""The files through which an embedded server and its users find each other, in ``embedded/`` of the data directory.

The folder has mode 0700, which is what keeps other users of the machine out. Its layout is a protocol between releases,
because a server keeps running while the library is upgraded.

- ``server.lock`` is locked exclusively by the client that starts the server, which inherits the lock as its standard
  input. The lock is never free in between, so there is at most one server, even if that client is killed.
- ``users.lock`` is locked shared by every client, before it connects. To exit, the server locks it exclusively and
  removes its address. A client that finds the address therefore keeps the server alive.
- The address exists while the server accepts clients: ``socket``, or ``port`` where a Unix socket is not possible. That
  file has a loopback port, and a credential that each connection must send first. Deleting it stops the server.
- ``failure`` has the cause of the last failed start, for the clients that were waiting for it.
- ``deadlines`` tells the next server when the leases expire (``kvserver.embedded.lease_deadlines``).
- ``created`` says that the directory has had a store, so that no empty one silently takes the place of a missing log.

Beside the folder, an operator writes ``moved`` with the endpoints of the cluster that has taken over the data.
"""

from __future__ import annotations

import os
import sys

SOCKET_PATH_BYTES_MAX = 103
"""The longest path of a Unix socket on any system."""

PROCESS_NAME = "kvserver-embed"
"""The server's name in ``ps`` on Linux, which allows 15 characters."""

REPORT_MARK = b"\0"
"""Precedes the server's report of its start. Earlier output, such as a loader's warning, may be harmless."""

IDLE_VARIABLE = "_KVSERVER_EMBEDDED_IDLE_SECONDS"
"""Internal: shortens the server's wait for another user, in tests."""

ALONE_VARIABLE = "_KVSERVER_EMBEDDED_ALONE"
"""Internal: "1" tells a starting server that no user of its predecessor is alive."""


class EmbeddedFiles:
    """The paths for one data directory, which must be absolute."""

    def __init__(self, data_dir: str) -> None:
        self.data_dir = data_dir
        self.folder = os.path.join(data_dir, "embedded")
        self.server_lock = os.path.join(self.folder, "server.lock")
        self.users_lock = os.path.join(self.folder, "users.lock")
        self.socket = os.path.join(self.folder, "socket")
        self.port = os.path.join(self.folder, "port")
        self.failure = os.path.join(self.folder, "failure")
        self.deadlines = os.path.join(self.folder, "deadlines")
        self.log = os.path.join(self.folder, "server.log")
        self.created = os.path.join(self.folder, "created")
        self.member = os.path.join(data_dir, "member")
        self.moved = os.path.join(data_dir, "moved")

    @property
    def is_socket_path_short(self) -> bool:
        """Whether the socket's path fits into a socket address."""
        return len(os.fsencode(self.socket)) <= SOCKET_PATH_BYTES_MAX

    @property
    def uses_socket(self) -> bool:
        """Whether the address is a Unix socket. Linux reaches one with a long path through ``/proc``."""
        return sys.platform == "linux" or (sys.platform != "win32" and self.is_socket_path_short)

    @property
    def address(self) -> str:
        """The file that exists while the server accepts clients."""
        return self.socket if self.uses_socket else self.port
