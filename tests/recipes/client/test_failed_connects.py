"""Failed connection attempts free their buffers immediately, without the cyclic garbage collector."""

from __future__ import annotations

import asyncio
import gc
import socket
import ssl
import threading
from asyncio.sslproto import SSLProtocol
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from recipes import Client, DeadlineExceededError, UnavailableError
from tests.support.certificates import TestAuthority
from tests.support.waiting import eventually

ATTEMPTS = 4


@contextmanager
def failing_server(fault: str, context: ssl.SSLContext) -> Iterator[tuple[int, list[socket.socket]]]:
    """Yield the port of a server on which every connection fails, and the connections that it accepted."""
    accepted: list[socket.socket] = []
    is_done = threading.Event()

    def serve() -> None:
        while not is_done.is_set():
            with suppress(OSError):
                connection, _ = listening.accept()
                accepted.append(connection)
                connection.settimeout(5)
                if fault == "silence":
                    continue
                with connection:
                    if fault in ("untrusted", "closed after the handshake"):
                        context.wrap_socket(connection, server_side=True).close()
                    elif connection.recv(4096) and fault == "no TLS":
                        connection.sendall(b"HTTP/1.1 400 Bad Request\r\n\r\n")

    with socket.create_server(("127.0.0.1", 0)) as listening:
        listening.settimeout(0.05)
        thread = threading.Thread(target=serve)
        thread.start()
        try:
            yield listening.getsockname()[1], accepted
        finally:
            is_done.set()
            thread.join()
            for connection in accepted:
                connection.close()


def tls_buffers() -> int:
    """Return how many of asyncio's TLS layers exist on this test's loop; each has a buffer of 256 KiB."""
    loop = asyncio.get_running_loop()
    return sum(type(one) is SSLProtocol and one._loop is loop for one in gc.get_objects())


@pytest.mark.asyncio
@pytest.mark.parametrize("fault", ["closed", "silence", "no TLS", "untrusted", "closed after the handshake"])
async def test_failed_connects_free_their_tls_buffers_without_garbage_collection(fault: str, tmp_path: Path) -> None:
    authority = TestAuthority(tmp_path)
    pair, served = authority.server(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    served.load_cert_chain(pair.cert, pair.key)
    tls = (TestAuthority(tmp_path, "other") if fault == "untrusted" else authority).context()
    gc.disable()
    try:
        with failing_server(fault, served) as (port, accepted):
            async with Client(f"https://127.0.0.1:{port}", tls=tls, dial_timeout=0.1) as kv:
                while len(accepted) < ATTEMPTS:
                    with pytest.raises((UnavailableError, DeadlineExceededError)):
                        await kv.get("key", timeout=0.15)
        await eventually(lambda: tls_buffers() <= 1)
    finally:
        gc.enable()
