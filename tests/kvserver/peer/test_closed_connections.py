"""A connection between members that has ended, or has failed to open, is freed without the garbage collector."""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Awaitable, Callable
from contextlib import suppress
from itertools import product
from pathlib import Path
from struct import pack
from unittest.mock import Mock

import pytest
from tornado.iostream import IOStream

from kvserver import limits
from kvserver.cluster.bootstrap.join_channel import ChannelServer, Json, NoResponseError, call
from kvserver.cluster.bootstrap.join_tokens import JoinToken, Verifier
from kvserver.config.flag_parsing import address_of
from kvserver.errors import KvError
from kvserver.peer import codec, dial
from kvserver.peer.connection import PeerConnection
from kvserver.peer.dial import http_get, upgrade
from kvserver.peer.identity import SNAPSHOTS_PATH
from kvserver.security.tls_connection import TlsConnection
from kvserver.system.processes import run_on_fastest_loop
from kvserver.web.listener import Listener
from kvserver.web.protocols import JOIN_GREETING
from tests.kvserver.peer.members import Member, cluster, connected, is_up, snapshot_message, url_of
from tests.support.garbage import collector_off, garbage_left_by
from tests.support.processes import free_port
from tests.support.waiting import SECONDS_MAX, eventually

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("transport")]

Scenario = Callable[[Member], Awaitable[None]]


async def dial_until_it_fails(member: Member, url: str) -> None:
    member.network.set_peers({9: (url,)})
    await eventually(lambda: member.network._outgoing[9]._logged)
    member.network.set_peers({})


async def dial_a_server(member: Member, response: bytes | None) -> None:
    """Dial a server that is not a member, and that closes each connection after a response, or sends none."""

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(ConnectionError):
            await (reader.read() if response is None else reader.read(1000))
        writer.write(response or b"")
        writer.close()

    async with await asyncio.start_server(respond, "127.0.0.1", 0) as server:
        await dial_until_it_fails(member, url_of(server.sockets[0].getsockname()[1]))


async def refused(member: Member) -> None:
    await dial_until_it_fails(member, url_of(free_port()))


async def closed_before_the_response(member: Member) -> None:
    await dial_a_server(member, b"")


async def malformed_response(member: Member) -> None:
    await dial_a_server(member, b"not HTTP\r\n\r\n")


async def truncated_response(member: Member) -> None:
    await dial_a_server(member, b"HTTP/1.1 500 Error\r\nContent-Length: 9\r\n\r\nx")


async def no_response(member: Member) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(limits, "PEER_DIAL_SECONDS", 0.05)
        await dial_a_server(member, None)


async def reset_while_waiting(member: Member) -> None:
    """Dial a server that completes the TLS handshake, if there is one, and resets the connection after the request."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        url = url_of(server.getsockname()[1])
        dialing = asyncio.create_task(dial_until_it_fails(member, url))
        accepted, _ = await asyncio.to_thread(server.accept)
        accepted.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, pack("ii", 1, 0))
        request = b""
        if address_of(url).secure:
            secure = member.credentials.accept(accepted)
            await secure.handshake(SECONDS_MAX)
            accepted, _, request = secure.release()
            accepted.setblocking(True)
        with accepted:
            if not request:
                await asyncio.to_thread(accepted.recv, 1)
        await dialing


async def rejected(member: Member) -> None:
    # The dial is meant for member 9, so the member at this URL rejects it.
    await dial_until_it_fails(member, member.url)


async def page(member: Member) -> None:
    assert (await http_get(member.url, "/members", {}, member.credentials)).status == 200


async def broken_requests(member: Member) -> None:
    address = address_of(member.url)
    requests = (b"GET /members HTTP/1.1\r\nHo", b"GET / HTTP/1.1\r\nHost: x\r\nContent-Length: 9\r\n\r\nx")
    for request, resets in product(requests, (False, True)):
        with socket.create_connection(("127.0.0.1", address.port)) as plain:
            plain.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, pack("ii", resets, 0))
            client = plain
            if address.secure:
                client = member.credentials.connect(plain, "127.0.0.1")
                await client.handshake(SECONDS_MAX)
            with client:
                client.send(request)
                await page(member)


@pytest.mark.parametrize(
    "scenario",
    [
        refused,
        closed_before_the_response,
        malformed_response,
        truncated_response,
        no_response,
        reset_while_waiting,
        rejected,
        page,
        broken_requests,
    ],
)
def test_http_connection_between_members_leaves_no_garbage(scenario: Scenario) -> None:
    async def main() -> None:
        async with cluster(1) as (member,):
            with collector_off():
                await scenario(member)
                assert await garbage_left_by(IOStream, TlsConnection) == set()

    run_on_fastest_loop(main())


def test_lost_connections_between_members_leave_no_garbage() -> None:
    async def main() -> None:
        async with cluster(1) as (one,):
            two = Member(2)
            two.start()
            with collector_off():
                try:
                    one.network.set_peers({2: (two.url,)})
                    await connected(one, two)
                    await eventually(lambda: len(one.network._incoming) == len(two.network._incoming) == 2)
                    one.network.call(2, 2, b"never answered", lambda result: None)
                    await eventually(lambda: two.questions)
                    two.questions.clear()
                finally:
                    await two.network.stop()
                await eventually(lambda: not is_up(one, two))
                one.network.set_peers({})
                assert await garbage_left_by(PeerConnection, IOStream, TlsConnection) == set()

    run_on_fastest_loop(main())


@pytest.mark.parametrize("ending", ["complete", "declined", "interrupted"])
def test_snapshot_transfer_leaves_no_garbage(ending: str, caplog: pytest.LogCaptureFixture) -> None:
    # Suppress warnings, because pytest would keep a logged exception alive, and that exception references the stream.
    caplog.set_level(logging.ERROR, "kvserver.peer")

    async def main() -> None:
        async with cluster() as (one, two):
            await eventually(lambda: len(one.network._incoming) == len(two.network._incoming) == 2)
            await eventually(lambda: one.network._outgoing[2]._urgent and two.network._outgoing[1]._urgent)
            two.takes_snapshots = ending != "declined"
            with collector_off():
                if ending == "interrupted":
                    stream, _ = await upgrade(two.url, SNAPSHOTS_PATH, one.identity.headers(2), one.credentials)
                    await stream.write(codec.MessageEncoder().encode(snapshot_message(one, two)))
                    await eventually(lambda: two.takers)
                    stream.close()
                    del stream
                else:
                    done: list[bool] = []
                    one.network.send_snapshot(snapshot_message(one, two), iter([bytes(300_000)] * 5), done.append)
                    await eventually(lambda: done)
                assert await garbage_left_by(IOStream, TlsConnection) == set()

    run_on_fastest_loop(main())


@pytest.mark.parametrize("transport", ["plain"], indirect=True)
def test_join_channel_leaves_no_garbage(tmp_path: Path) -> None:
    token = JoinToken(created=1)

    async def answer(request: Json, verifier: Verifier, host: str) -> Json:
        if request:
            raise KvError("rejected")
        return {}

    def reset(server: socket.socket) -> None:
        with server.accept()[0] as accepted:
            # Read only one byte. Closing a socket that has unread data resets the connection.
            accepted.recv(1)

    async def main() -> None:
        channel = ChannelServer(tmp_path, lambda: [token.verifier()], answer)
        listener = Listener("listen-peer-urls", ["http://127.0.0.1:0"], grpc=None, http=None, join=channel.take)
        listener.bind()
        listener.start()
        url = listener.urls[0]
        try:
            with collector_off():
                assert await call(url, token, {}) == {}
                for arguments in (
                    (url, token, {"a": 1}),
                    (url, JoinToken(created=1), {}),
                    (url_of(free_port()), token, {}),
                ):
                    with suppress(KvError, NoResponseError):
                        await call(*arguments)
                for data, resets in product((b"", b"not a TLS record"), (False, True)):
                    with socket.create_connection(("127.0.0.1", address_of(url).port)) as client:
                        client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, pack("ii", resets, 0))
                        client.sendall(JOIN_GREETING)
                        await asyncio.to_thread(client.recv, 1)
                        client.sendall(data)
                        await call(url, token, {})
                with socket.create_server(("127.0.0.1", 0)) as server:
                    resetting = asyncio.create_task(asyncio.to_thread(reset, server))
                    with suppress(NoResponseError):
                        await call(url_of(server.getsockname()[1]), token, {})
                    await resetting
                assert await garbage_left_by(TlsConnection) == set()
        finally:
            listener.close()
            await channel.close()

    run_on_fastest_loop(main())


@pytest.mark.asyncio
async def test_dial_that_is_cancelled_while_it_connects_closes_its_socket(monkeypatch: pytest.MonkeyPatch) -> None:
    streams = []

    def never_connect(stream: IOStream, destination: object) -> asyncio.Future[None]:
        streams.append(stream)
        return asyncio.Future()

    monkeypatch.setattr(dial.TornadoStream, "connect", never_connect)
    dialing = asyncio.create_task(dial._connect(address_of(url_of(free_port())), "127.0.0.1", Mock()))
    await eventually(lambda: streams)
    dialing.cancel()
    with pytest.raises(asyncio.CancelledError):
        await dialing
    assert streams[0].closed()
