"""Reading a server's certificate and metrics, over TCP and Unix sockets."""

from __future__ import annotations

import asyncio
import ssl
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from kvserver.security.expiry import DAYS_LEFT_METRIC, WARNING_DAYS
from recipes.client.transport.endpoints import Endpoint
from recipes.client.transport.settings import SocketFile
from recipes.client.transport.tls import Tls
from recipes.ctl.inventory.cert_expiry import days_left, read_metrics
from tests.support.certificates import TestAuthority
from tests.support.processes import refusing_port

unix_socket = pytest.param(True, marks=pytest.mark.skipif(sys.platform == "win32", reason="needs Unix sockets"))


async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    try:
        if request := await reader.read(1000):
            status = 200 if request.startswith(b"GET /metrics ") else 404
            writer.write(b"HTTP/1.1 %d Status\r\nContent-Length: 4\r\n\r\npage" % status)
            await reader.read()
    finally:
        writer.transport.abort()


@pytest.mark.parametrize("has_tls", [False, True], ids=["plain", "TLS"])
@pytest.mark.parametrize("is_file", [False, unix_socket], ids=["TCP", "Unix"])
@pytest.mark.asyncio
async def test_certificate_and_page_are_each_read_if_available(tmp_path: Path, has_tls: bool, is_file: bool) -> None:
    authority = TestAuthority(tmp_path)
    pair = authority.server(days=5)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(pair.cert, pair.key)
    # tmp_path may be too long for the path of a Unix socket.
    with TemporaryDirectory() as directory:
        if is_file:
            endpoint = SocketFile("localhost", 0, has_tls, f"{directory}/s")
            server = await asyncio.start_unix_server(respond, endpoint.path, ssl=context if has_tls else None)
        else:
            server = await asyncio.start_server(respond, "127.0.0.1", ssl=context if has_tls else None)
            endpoint = Endpoint("127.0.0.1", server.sockets[0].getsockname()[1], has_tls)
        async with server:
            for options, page in [({"handshake_only": True}, ""), ({"path": "/other"}, ""), ({}, "page")]:
                shown, text = await asyncio.to_thread(
                    read_metrics, endpoint, Tls(authority.file).context(), 60, **options
                )
                assert text == page
                assert days_left(shown, "") == ({"cert-file": pytest.approx(5, abs=1)} if has_tls else {})


def test_unreachable_server_has_neither_certificate_nor_metrics() -> None:
    assert read_metrics(Endpoint("127.0.0.1", refusing_port()), None, 60) == (None, "")


def test_only_certificates_that_expire_soon_are_reported() -> None:
    days = {"peer-cert-file": -1.5, "trusted-ca-file": WARNING_DAYS}
    metrics = "".join(f'{DAYS_LEFT_METRIC}{{flag="{flag}"}} {left}\n' for flag, left in days.items())
    assert days_left(None, metrics) == {"peer-cert-file": -1.5}


@pytest.mark.asyncio
async def test_port_that_does_not_speak_http_has_no_metrics() -> None:
    async def babble(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"not HTTP\r\n")
        writer.close()

    async with await asyncio.start_server(babble, "127.0.0.1") as server:
        endpoint = Endpoint("127.0.0.1", server.sockets[0].getsockname()[1])
        assert await asyncio.to_thread(read_metrics, endpoint, None, 60) == (None, "")
