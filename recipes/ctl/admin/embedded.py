"""``embedded status`` and ``embedded stop``. Neither starts a server, creates a store or signals a process.

A process ID means nothing in another container, so both go through the files of ``kvserver.system.embedded_files``.
"""

from __future__ import annotations

import json
import os
import socket
import struct
import sys
import time
from contextlib import closing, suppress
from http.client import HTTPConnection, HTTPException

from kvserver.limits import EMBEDDED_START_SECONDS_MAX
from kvserver.system.embedded_files import EmbeddedFiles
from kvserver.system.file_lock import try_lock
from kvserver.system.textfile import readable
from recipes._runtime.environment import embedded_data_dir
from recipes.client.embedded.directory import has_store, require_store
from recipes.client.embedded.sockets import connect
from recipes.client.embedded.user import POLL_SECONDS
from recipes.ctl.core.exit_codes import EXIT_ERROR, as_command_error, bad_args
from recipes.ctl.core.invocation import Invocation

_PEER_CREDENTIALS = struct.Struct("iII")


def status(invocation: Invocation) -> None:
    """Print the directory, and the state of its server."""
    files = _files(invocation)
    fields: dict[str, str | int | bool] = {"directory": files.data_dir}
    with as_command_error(EXIT_ERROR, OSError):
        require_store(files.data_dir)
        fields |= _server(files, invocation.timeout)
        fields["in_use"] = _is_locked(files.users_lock)
    fields["log"] = files.log
    if invocation.flags.text("write-out") == "json":
        invocation.line(json.dumps(fields))
        return
    for name, value in fields.items():
        text = ("yes" if value else "no") if isinstance(value, bool) else readable(str(value))
        invocation.line(f"{name.replace('_', ' ')}: {text}")


def stop(invocation: Invocation) -> None:
    """Stop the running server, and wait until it has exited."""
    files = _files(invocation)
    with as_command_error(EXIT_ERROR, OSError):
        if not _is_locked(files.server_lock):
            if not has_store(files):
                require_store(files.data_dir)
            invocation.line(f"No server is running for {files.data_dir}")
            return
        _stop(files)
        is_in_use = _is_locked(files.users_lock)
    invocation.line(f"Stopped the server for {files.data_dir}")
    if is_in_use:
        invocation.eprint("Warning: clients are still running, and start the next server when they need it")


def _stop(files: EmbeddedFiles) -> None:
    """Delete the address, which a server of any release takes as the order to stop gracefully."""
    give_up_at = time.monotonic() + EMBEDDED_START_SECONDS_MAX
    is_ordered = False
    while _is_locked(files.server_lock):
        if not is_ordered:
            # The address file is missing if the server is still starting or is already exiting.
            with suppress(FileNotFoundError):
                os.unlink(files.address)
                is_ordered = True
        elif os.path.exists(files.address):
            # The address file is back, so the server has stopped and a client has started a new one.
            return
        if time.monotonic() >= give_up_at:
            raise TimeoutError(
                f"the embedded server has not stopped in {EMBEDDED_START_SECONDS_MAX:g} s; its log is {files.log}"
            )
        time.sleep(POLL_SECONDS)


def _files(invocation: Invocation) -> EmbeddedFiles:
    invocation.expect_words(0, f"embedded {invocation.command.name} takes no arguments; use --endpoints embedded:PATH")
    endpoint = invocation.settings().endpoints[0]
    data_dir = embedded_data_dir(endpoint)
    if data_dir is None:
        raise bad_args(f"{endpoint} is not an embedded endpoint; use --endpoints embedded:PATH")
    return EmbeddedFiles(data_dir)


def _is_locked(path: str) -> bool:
    try:
        # Check that the file exists first, because locking would create it.
        os.stat(path)
    except (FileNotFoundError, NotADirectoryError):
        return False
    lock = try_lock(path, shared=False)
    if lock is not None:
        lock.close()
    return lock is None


def _server(files: EmbeddedFiles, timeout: float) -> dict[str, str | int]:
    """Return the server's state, and the details that it reports over its socket."""
    if not _is_locked(files.server_lock):
        return {"server": "stopped"}
    try:
        sock = connect(files.data_dir)
    except OSError:
        return {"server": "starting or stopping"}
    fields: dict[str, str | int] = {"server": "running"}
    with closing(HTTPConnection("localhost")) as connection:
        connection.sock = sock
        sock.settimeout(timeout)
        if pid := _peer_pid(sock):
            fields["pid"] = pid
        try:
            connection.request("GET", "/version")
            fields["version"] = json.load(connection.getresponse())["kvserver"]
        except (OSError, HTTPException):
            fields["server"] = "not responding"
    return fields


def _peer_pid(sock: socket.socket) -> int:
    """Return the server's process ID in this PID namespace, or 0 if it is not visible here."""
    if sys.platform != "linux":
        return 0
    credentials = sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _PEER_CREDENTIALS.size)
    return int(_PEER_CREDENTIALS.unpack(credentials)[0])
