"""A host name with several addresses, in the client, its clock, ``kvctl`` and a member that dials its peer."""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from unittest.mock import Mock

import pytest
import pytest_asyncio

from kvserver import limits
from kvserver.peer.dial import http_get
from kvserver.proto import rpc_pb2
from kvserver.wire.client import GrpcConnection, GrpcError
from kvserver.wire.server import GrpcServer
from recipes import Client, Tls
from recipes.client.server_clock import read_date
from recipes.client.transport import channel, silence
from recipes.client.transport.settings import ChannelConfig
from recipes.ctl.core import transport as ctl_transport
from recipes.errors import UnavailableError
from recipes.testing.proxy import close_server
from tests.kvserver.wire.raw import settings
from tests.recipes.client.members import FakeMember
from tests.recipes.client.secure import SERVER_NAME, Certificates
from tests.support.platforms import needs_linux
from tests.support.waiting import SECONDS_MAX, eventually

pytestmark = [pytest.mark.asyncio, needs_linux("a whole network of loopback addresses")]

WORKING = "127.0.0.1"
OTHER = "127.0.0.2"
NEVER = 600

faults = pytest.mark.parametrize("fault", ["refuses", "drops packets", "is frozen"])


@pytest.fixture(autouse=True)
def records(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The addresses of ``SERVER_NAME``."""
    addresses = [OTHER, WORKING]
    lookup = socket.getaddrinfo

    def getaddrinfo(host: str, *arguments: object, **options: object) -> list[tuple]:
        hosts = addresses if host == SERVER_NAME else [host]
        return [entry for each in hosts for entry in lookup(each, *arguments, **options)]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    return addresses


@contextmanager
def faulty_address(fault: str, port: int) -> Iterator[None]:
    with ExitStack() as stack:
        if fault != "refuses":
            stack.enter_context(socket.create_server((OTHER, port), backlog=0 if fault == "drops packets" else 16))
        if fault == "drops packets":  # Linux ignores handshakes while the accept queue is full.
            stack.enter_context(socket.create_connection((OTHER, port)))
        yield


@pytest_asyncio.fixture
async def member() -> AsyncIterator[FakeMember]:
    async with FakeMember("working") as member:
        yield member


@pytest_asyncio.fixture
async def http_port() -> AsyncIterator[int]:
    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\nDate: Thu, 01 Jan 1970 00:00:07 GMT\r\nContent-Length: 0\r\n\r\n")
        writer.close()

    server = await asyncio.start_server(respond, WORKING, 0)
    yield server.sockets[0].getsockname()[1]
    await close_server(server)


def client_of(port: int, **options: object) -> Client:
    return Client(f"{SERVER_NAME}:{port}", timeout=SECONDS_MAX, dial_timeout=NEVER, **options)


async def responder(kv: Client) -> str:
    return (await kv.get("k")).text


@faults
async def test_client_reaches_the_second_address(member: FakeMember, fault: str) -> None:
    with faulty_address(fault, member.port):
        async with client_of(member.port) as kv:
            assert await responder(kv) == "working"
            assert str(kv.connected_to) == f"{SERVER_NAME}:{member.port}"


async def test_client_leaves_the_address_of_a_member_without_a_leader(member: FakeMember) -> None:
    async with FakeMember("leaderless", OTHER, member.port) as first, client_of(member.port) as kv:
        first.mood = "no leader"
        assert await responder(kv) == "working"
        assert first.calls <= 1


async def test_changed_record_is_followed_by_the_next_connection(member: FakeMember, records: list[str]) -> None:
    async with FakeMember("old", OTHER, member.port), client_of(member.port) as kv:
        records[:] = [OTHER]
        assert await responder(kv) == "old"
        records[:] = [WORKING]
        kv._core.channel.drop()
        assert await responder(kv) == "working"


async def test_stall_of_a_server_with_two_addresses_causes_no_failover(monkeypatch, records: list[str]) -> None:
    monkeypatch.setattr(silence, "LAST_CHANCE_SECONDS", NEVER)
    monkeypatch.setattr(channel, "SILENCE_SECONDS", NEVER)
    accepted: list[asyncio.StreamWriter] = []

    async def greet_only_the_first(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if not accepted:
            writer.write(settings())
        accepted.append(writer)

    first = await asyncio.start_server(greet_only_the_first, WORKING, 0)
    port = first.sockets[0].getsockname()[1]
    second = await asyncio.start_server(greet_only_the_first, OTHER, port)
    records[:] = [OTHER]
    async with client_of(port) as kv:
        calls = kv._core.channel
        connection = await calls.connection(SECONDS_MAX)
        records[:] = [OTHER, WORKING]
        calls._on_ping_overdue(connection)
        await eventually(lambda: len(accepted) == 3)
        accepted[0].write(settings())
        await eventually(lambda: not calls._replacing)
        assert calls.open_connection is connection
    assert [writer.get_extra_info("sockname")[0] for writer in accepted] == [OTHER, WORKING, OTHER]
    for writer in accepted:
        writer.close()
    await asyncio.gather(close_server(first), close_server(second))


async def test_accepted_connection_gets_its_own_timeout() -> None:
    with socket.create_server((WORKING, 0)) as frozen, pytest.raises(GrpcError, match="timed out"):
        async with asyncio.timeout(SECONDS_MAX):
            await GrpcConnection.connect(*frozen.getsockname(), timeout_seconds=NEVER, accepted_timeout_seconds=0)


@pytest.mark.parametrize("has_right_name", [True, False])
async def test_tls_verifies_the_name_and_reports_that_before_a_refusal(tmp_path: Path, has_right_name: bool) -> None:
    certificates = Certificates(tmp_path)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    if has_right_name:
        context.load_cert_chain(certificates.server_cert, certificates.server_key)
    else:
        context.load_cert_chain(certificates.client_cert, certificates.client_key)
    grpc = GrpcServer({})
    server = await asyncio.get_running_loop().create_server(grpc.protocol, WORKING, 0, ssl=context)
    async with client_of(server.sockets[0].getsockname()[1], tls=Tls(ca=certificates.ca)) as kv:
        if has_right_name:
            assert (await kv._core.channel._pool.connect()).address == WORKING
        else:
            with pytest.raises(UnavailableError, match=f"not valid for '{SERVER_NAME}'"):
                await kv._core.channel._pool.connect()
    await close_server(server)
    await grpc.shutdown(0)


@faults
@pytest.mark.parametrize("hosts", [[SERVER_NAME], [OTHER, WORKING]], ids=["one name", "two endpoints"])
async def test_kvctl_reaches_the_second_address(member: FakeMember, fault: str, hosts: list[str]) -> None:
    def read() -> bytes:
        client = ctl_transport.Client(
            [f"{host}:{member.port}" for host in hosts],
            tls=None,
            credentials=None,
            dial_timeout=0.2,
            keepalive_seconds=NEVER,
            keepalive_timeout_seconds=NEVER,
            warn=print,
        )
        with closing(client):
            return client.call("KV/Range", rpc_pb2.RangeRequest(), rpc_pb2.RangeResponse, SECONDS_MAX).kvs[0].value

    with faulty_address(fault, member.port):
        assert await asyncio.to_thread(read) == b"working"


async def test_kvctl_has_time_to_log_in_at_each_endpoint(monkeypatch: pytest.MonkeyPatch) -> None:
    client = ctl_transport.Client(
        [f"{OTHER}:1", f"{WORKING}:1"],
        tls=None,
        credentials=ctl_transport.Credentials("user", "password"),
        dial_timeout=2,
        keepalive_seconds=NEVER,
        keepalive_timeout_seconds=NEVER,
        warn=print,
    )
    monkeypatch.setattr(client, "call", call := Mock())
    with closing(client):
        client.authenticate()
    *_, timeout = call.call_args.args
    # The timeout must allow for a silent first endpoint, which uses up a whole dial timeout.
    assert timeout == 4


@faults
async def test_clock_reads_the_time_at_the_second_address(http_port: int, fault: str) -> None:
    config = ChannelConfig.parse(f"{SERVER_NAME}:{http_port}")
    with faulty_address(fault, http_port):
        async with asyncio.timeout(SECONDS_MAX):
            assert (await read_date(config, config.endpoints[0])).seconds == 7


@pytest.mark.slow
@faults
async def test_member_reaches_the_second_address_of_its_peer(http_port: int, fault: str, monkeypatch) -> None:
    monkeypatch.setattr(limits, "PEER_DIAL_SECONDS", 3)
    with faulty_address(fault, http_port):
        assert (await http_get(f"http://{SERVER_NAME}:{http_port}", "/members", {}, Mock())).status == 200
