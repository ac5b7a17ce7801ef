"""A client port that stops: clients are told to leave, and what they sent before they knew is answered."""

from __future__ import annotations

import asyncio
import json
import socket
from pathlib import Path

import pytest
from hpack import Decoder, Encoder

from kvserver import limits
from kvserver.config import Config
from kvserver.config.flag_parsing import address_of
from kvserver.server import Server
from tests.kvserver.web.support import EchoStream, Raw, Served, serving
from tests.kvserver.wire import raw

pytestmark = pytest.mark.asyncio

PUT = b"POST /v3/kv/put HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n\r\n{}"
STOPPED = "etcdserver: server stopped"


@pytest.fixture(autouse=True)
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "SHUTDOWN_LINGER_SECONDS", 600)


async def draining(served: Served) -> asyncio.Task[None]:
    task = asyncio.create_task(served.web.drain(600))
    # Let the task run until its first suspension.
    await asyncio.sleep(0)
    return task


async def settled(served: Served) -> None:
    """Return when the server has read what was sent to it before."""
    other = await served.connect()
    await other.request("GET", "/version", headers={"Connection": "close"})
    await other.close()


@pytest.mark.parametrize("sent", [0, 2, 30, len(PUT) - 1])
@pytest.mark.parametrize("is_first", [True, False])
async def test_draining_serves_an_in_flight_request_with_connection_close(sent: int, is_first: bool) -> None:
    async with serving() as served:
        client = await served.connect()
        if not is_first:
            await client.request("GET", "/version")
        await client.send(PUT[:sent])
        await settled(served)
        drained = await draining(served)
        await client.send(PUT[sent:])
        answer = await client.answer()
        assert (answer.status, answer.headers["connection"], await client.ended()) == (200, "close", b"")
        await drained
        await client.close()


async def test_graceful_shutdown_serves_a_connection_still_in_the_accept_backlog() -> None:
    async with serving() as served:
        sock = socket.create_connection(("127.0.0.1", served.port))
        sock.sendall(PUT.replace(b"put", b"range"))
        await served.web.stop(600)
        client = Raw(*await asyncio.open_connection(sock=sock))
        answer = await client.answer()
        assert (answer.status, answer.headers["connection"]) == (200, "close")
        await client.close()


async def test_pending_http_lock_request_completes_during_graceful_shutdown(monkeypatch: pytest.MonkeyPatch) -> None:
    waits = asyncio.Event()
    monkeypatch.setattr(EchoStream, "on_half_close", lambda self: waits.set())
    async with serving() as served:
        client = await served.connect()
        await client.send(PUT.replace(b"kv/put", b"lock/lock"))
        await waits.wait()
        drained = await draining(served)
        served.rpcs.streams[0].stream.finish()
        assert (await client.answer()).status == 200
        await drained
        await client.close()


async def test_http_request_that_outlasts_the_shutdown_grace_period_gets_a_server_stopped_error() -> None:
    async with serving() as served:
        client = await served.connect()
        await client.send(PUT.replace(b"put", b"compaction"))
        await settled(served)
        await served.web.stop()
        assert (await client.answer()).json["message"] == STOPPED
        await client.close()


async def test_http2_draining_serves_requests_that_race_goaway_and_ends_streams() -> None:
    encoder = Encoder()

    def post(stream: int, path: str, flags: int) -> bytes:
        block = encoder.encode({":method": "POST", ":scheme": "http", ":authority": "x", ":path": path})
        return raw.frame(raw.HEADERS, 4, stream, block) + raw.frame(raw.DATA, flags, stream, b"{}")

    async with serving() as served:
        client = await served.connect()
        await client.send(raw.PREFACE + raw.settings() + post(1, "/v3/lease/keepalive", 0))
        received = await client.reader.readuntil(b"result")
        drained = await draining(served)
        await client.send(
            post(3, "/v3/kv/put", 1) + post(5, "/v3/lease/keepalive", 0) + raw.frame(raw.PING, 1, 0, b"drain-ok")
        )
        frames = raw.parse(received + await client.ended(), Decoder())
        assert [frame.payload[:4] for frame in raw.of(frames, raw.GOAWAY)] == [b"\x7f\xff\xff\xff", b"\0\0\0\5"]
        assert raw.answer(frames, 3)[1][":status"] == "200"
        for stream in (1, 5):
            assert json.loads(raw.answer(frames, stream)[0].splitlines()[-1])["error"]["message"] == STOPPED
        await client.close()
        await drained


async def test_server_shutdown_fails_a_waiting_lock_request_but_does_not_delete_its_key(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The client asks again elsewhere with the same key: a member that stops must not delete it behind its back."""
    monkeypatch.setattr(limits, "SHUTDOWN_GRACE_SECONDS", 0.05)
    anywhere = ("http://127.0.0.1:0",)
    config = Config(data_dir=str(tmp_path), listen_client_urls=anywhere, listen_peer_urls=anywhere)

    async def post(server: Server, path: str, body: bytes) -> dict[str, object]:
        client = Raw(*await asyncio.open_connection("127.0.0.1", address_of(server.client_url).port))
        answer = await client.request("POST", path, body)
        await client.close()
        return answer.json

    lock, every_key = ("/v3/lock/lock", b'{"name":"bA=="}'), ("/v3/kv/range", b'{"key":"AA==","range_end":"AA=="}')
    async with Server(config) as server:
        await post(server, *lock)
        waiter = asyncio.create_task(post(server, *lock))
        while (await post(server, *every_key))["count"] != "2":
            assert not waiter.done()
    assert (await waiter)["message"] == STOPPED
    async with Server(config) as server:
        assert (await post(server, *every_key))["count"] == "2"
