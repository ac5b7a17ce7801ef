"""A member in the test's process, with an administrator's connection to it."""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from google.protobuf.message import Message
from tornado.iostream import IOStream

from kvserver.api.streams import StreamCall
from kvserver.config import Config
from kvserver.config.flag_parsing import address_of
from kvserver.mvcc import WatchStream
from kvserver.proto import rpc_pb2 as pb
from kvserver.security.tls_connection import TlsConnection
from kvserver.server import Server
from kvserver.web.exchange import Exchange
from kvserver.wire.client import GrpcConnection
from kvserver.wire.inbound import InboundStream
from kvserver.wire.server import ServerConnection
from recipes.client.transport.tls import offer_http2
from tests.support.certificates import TestAuthority
from tests.support.garbage import garbage_left_by
from tests.support.waiting import SECONDS_MAX, eventually

LEASE = 7
OTHER_KEY = pb.RangeRequest(key=b"other")
CALL_CLASSES = (StreamCall, WatchStream, Exchange, InboundStream)


@dataclass
class Member:
    """A server, an administrator's connection to it, and what a client needs to connect."""

    server: Server
    admin: GrpcConnection
    tls: ssl.SSLContext | None
    admin_token: bytes = b""
    token: str = ""

    async def call(self, method: str, request: Message) -> bytes:
        metadata = ((b"token", self.admin_token),) if self.admin_token else ()
        return await self.admin.unary(
            f"/etcdserverpb.{method}".encode(), request.SerializeToString(), metadata=metadata
        )

    async def add_users(self) -> None:
        for name in ("root", "app"):
            await self.call("Auth/UserAdd", pb.AuthUserAddRequest(name=name, password="pw"))
            await self.call("Auth/UserGrantRole", pb.AuthUserGrantRoleRequest(user=name, role="root"))
        await self.call("Auth/AuthEnable", pb.AuthEnableRequest())
        self.token = await self._log_in("app")
        self.admin_token = (await self._log_in("root")).encode()

    async def _log_in(self, name: str) -> str:
        response = await self.call("Auth/Authenticate", pb.AuthenticateRequest(name=name, password="pw"))
        return pb.AuthenticateResponse.FromString(response).token

    async def connect(self, tls: ssl.SSLContext | None) -> socket.socket:
        """Return a blocking socket. The kernel buffers what the tests send, but little of what they do not read."""
        client = socket.socket()
        client.settimeout(SECONDS_MAX)
        client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        client.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 200_000)
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        client.connect(("127.0.0.1", address_of(self.server.client_url).port))
        return await asyncio.to_thread(tls.wrap_socket, client, server_hostname="127.0.0.1") if tls else client

    async def send(self, client: socket.socket, data: bytes) -> None:
        """Send bytes, and let their call get as far as it can while another client makes a few round trips."""
        with suppress(OSError):
            client.sendall(data)
        for _ in range(3):
            await self.call("KV/Range", OTHER_KEY)

    def evict_responses(self) -> None:
        for charge in list(self.server._service.responses._charges):
            if charge.evict is not None:
                charge.evict()

    def calls_started(self, method: str = "") -> int:
        return self._count("grpc_server_started_total", method)

    def calls_ended(self, method: str = "") -> int:
        return self._count("grpc_server_handled_total", method)

    def _count(self, metric: str, method: str) -> int:
        samples = self.server._web._samples()[metric]
        return sum(count for labels, count in samples.items() if method in ("", labels[2]))

    async def garbage(self) -> set[str]:
        """Wait until the server has let go of all new calls and connections, and return the garbage."""
        # An event that happens after a stream has closed must not reach that stream.
        await self.call("KV/Put", pb.PutRequest(key=b"name/late"))
        found = await garbage_left_by(*CALL_CLASSES, ServerConnection, IOStream, TlsConnection)
        grpc = self.server._web._grpc_server
        await eventually(lambda: grpc.budget.used_bytes == grpc.requests.used_bytes == 0)
        return found


@asynccontextmanager
async def running(directory: Path, authority: TestAuthority | None = None) -> AsyncIterator[Member]:
    """Run a member. With a CA, it has TLS and demands client certificates."""
    flags = {"listen_client_urls": ("http://127.0.0.1:0",)}
    tls = admin_tls = None
    if authority is not None:
        pair = authority.server()
        flags = {
            "listen_client_urls": ("https://127.0.0.1:0",),
            "cert_file": str(pair.cert),
            "key_file": str(pair.key),
            "trusted_ca_file": str(authority.file),
        }
        tls = authority.context(authority.client())
        admin_tls = offer_http2(authority.context(authority.client()))
    async with Server(Config(data_dir=str(directory / "data"), bcrypt_cost=4, **flags)) as server:
        admin = await GrpcConnection.connect("127.0.0.1", address_of(server.client_url).port, ssl=admin_tls)
        try:
            member = Member(server, admin, tls)
            await member.call("Lease/LeaseGrant", pb.LeaseGrantRequest(ID=LEASE, TTL=600))
            for name in (b"owner", b"1", b"2", b"3", b"4", b"5"):
                await member.call("KV/Put", pb.PutRequest(key=b"name/" + name, value=bytes(300_000)))
            yield member
        finally:
            await admin.close()


def post(route: bytes, body: bytes, headers: bytes = b"") -> bytes:
    return b"POST /v3/%b HTTP/1.1\r\nHost: x\r\n%bContent-Length: %d\r\n\r\n%b" % (route, headers, len(body), body)
