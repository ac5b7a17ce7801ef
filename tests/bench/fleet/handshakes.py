"""Counts the TLS handshakes of a fleet's instances, and finds out which key exchange they use.

``python handshakes.py FILE PROGRAM ARGUMENT...`` runs a program, and appends a byte to the file whenever one of its
handshakes starts or completes. It uses only the standard library, so it counts the handshakes of any release.
"""

from __future__ import annotations

import os
import runpy
import socket
import ssl
import sys
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlsplit

STARTED = b"s"
COMPLETED = b"c"

GROUP_NAMES = {23: "P-256", 24: "P-384", 25: "P-521", 29: "X25519", 30: "X448", 4588: "X25519MLKEM768"}
"""The names of the TLS groups, by their numbers in the IANA registry."""

KEY_SHARE = 51
"""The number of the extension in which a server names the group that it has chosen (RFC 8446, section 4.2.8)."""

SESSION_ID_OFFSET = 38
"""The bytes of a ServerHello before its session id: the type, the length, the version and the random value."""


class Handshakes(NamedTuple):
    """The numbers of handshakes so far. One that has started and does not complete was abandoned."""

    started: int
    completed: int


def read_counts(file: Path) -> Handshakes:
    """Return the counts of all programs that write to this file."""
    events = file.read_bytes()
    return Handshakes(events.count(STARTED), events.count(COMPLETED))


def key_exchange(url: str, context: ssl.SSLContext) -> str:
    """Start a handshake with a member, and return the name of the group that the member chooses."""
    outgoing = ssl.MemoryBIO()
    address = urlsplit(url)
    with suppress(ssl.SSLWantReadError):
        context.wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname=address.hostname).do_handshake()
    with socket.create_connection((address.hostname, address.port or 443)) as sock, sock.makefile("rb") as stream:
        sock.sendall(outgoing.read())
        record_header = stream.read(5)
        hello = stream.read(int.from_bytes(record_header[3:]))
    # The session id is followed by the cipher suite, the compression method and the length of the extensions.
    extensions = hello[SESSION_ID_OFFSET + 1 + hello[SESSION_ID_OFFSET] + 5 :]
    while extensions:
        if int.from_bytes(extensions[:2]) == KEY_SHARE:
            group = int.from_bytes(extensions[4:6])
            return GROUP_NAMES.get(group, f"group {group}")
        extensions = extensions[4 + int.from_bytes(extensions[2:4]) :]
    raise ValueError(f"{url} did not respond with a ServerHello of TLS 1.3")


def count_into(file: str) -> None:
    """Record the handshakes of this process's event loops from now on."""
    descriptor = os.open(file, os.O_WRONLY | os.O_APPEND)

    class CountedObject(ssl.SSLObject):
        has_started = False

        def do_handshake(self) -> None:
            if not self.has_started:
                self.has_started = True
                os.write(descriptor, STARTED)
            super().do_handshake()
            os.write(descriptor, COMPLETED)

    ssl.SSLContext.sslobject_class = CountedObject


if __name__ == "__main__":
    count_into(sys.argv[1])
    sys.argv = sys.argv[2:]
    runpy.run_path(sys.argv[0], run_name="__main__")
