"""Connects to an embedded server that is running."""

from __future__ import annotations

import os
import socket
import sys

from kvserver.system.embedded_files import EmbeddedFiles
from kvserver.system.tcp import configure_tcp

CONNECT_SECONDS_MAX = 0.5
"""The kernel completes a local connection by itself, so this is reached only if the server has just died."""


def connect(data_dir: str) -> socket.socket:
    """Return a non-blocking socket on which the server expects gRPC or HTTP. Starts no server.

    Raises:
        OSError: No server is accepting connections.
    """
    files = EmbeddedFiles(data_dir)
    uses_socket = sys.platform != "win32" and files.uses_socket
    sock = socket.socket(socket.AF_UNIX if uses_socket else socket.AF_INET)
    try:
        sock.settimeout(CONNECT_SECONDS_MAX)
        if uses_socket:
            _connect_to_socket(sock, files)
        else:
            _connect_to_port(sock, files)
        sock.setblocking(False)
    except BaseException:
        sock.close()
        raise
    return sock


def _connect_to_socket(sock: socket.socket, files: EmbeddedFiles) -> None:
    if files.is_socket_path_short:
        sock.connect(files.socket)
        return
    folder = os.open(files.folder, os.O_RDONLY)
    try:
        sock.connect(f"/proc/self/fd/{folder}/{os.path.basename(files.socket)}")
    finally:
        os.close(folder)


def _connect_to_port(sock: socket.socket, files: EmbeddedFiles) -> None:
    with open(files.port, "rb") as file:
        port, credential = file.read().split()
    sock.connect(("127.0.0.1", int(port)))
    configure_tcp(sock)
    sock.sendall(credential)
