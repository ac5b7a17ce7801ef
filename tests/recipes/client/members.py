"""Members of a cluster as far as a client can tell: they answer, refuse or hang as the test says."""

from __future__ import annotations

import asyncio
from types import TracebackType
from typing import Literal, Self

from kvserver.errors import Code
from kvserver.proto import kv_pb2, rpc_pb2
from kvserver.wire.server import GrpcServer, RequestHead, Responder, UnaryMethod
from recipes.testing.proxy import close_server

Mood = Literal["answer", "no leader", "hang"]


class _AsBytes:
    """Stands before a protocol, for the default loop of Python 3.11 on Windows, on which no real server runs."""

    def __init__(self, protocol: asyncio.Protocol) -> None:
        self._protocol = protocol

    def data_received(self, data: bytes | bytearray) -> None:
        self._protocol.data_received(bytes(data))

    def __getattr__(self, name: str) -> object:
        return getattr(self._protocol, name)


async def listen(grpc: GrpcServer, host: str = "127.0.0.1", port: int = 0) -> asyncio.Server:
    """Return a server on the test's own loop, by default on a free port."""
    return await asyncio.get_running_loop().create_server(lambda: _AsBytes(grpc.protocol()), host, port)


class FakeMember:
    """A server with Range, Put and MemberList; every key has its member's name as value."""

    def __init__(self, name: str, host: str = "127.0.0.1", port: int = 0) -> None:
        self.name = name
        self.port = port
        self._host = host
        self.mood: Mood = "answer"
        self.calls = 0
        self.cluster_size = 3
        self.member_lists = 0
        self._grpc = GrpcServer(
            {
                b"/etcdserverpb.KV/Range": UnaryMethod(self._range),
                b"/etcdserverpb.KV/Put": UnaryMethod(self._put),
                b"/etcdserverpb.Cluster/MemberList": UnaryMethod(self._member_list),
            }
        )
        self._server: asyncio.Server | None = None

    @property
    def endpoint(self) -> str:
        return f"{self._host}:{self.port}"

    def _range(self, connection: Responder, stream_id: int, head: RequestHead, body: bytes) -> None:
        request = rpc_pb2.RangeRequest.FromString(body)
        answer = rpc_pb2.RangeResponse(kvs=[kv_pb2.KeyValue(key=request.key, value=self.name.encode())])
        self._answer(connection, stream_id, answer.SerializeToString())

    def _put(self, connection: Responder, stream_id: int, head: RequestHead, body: bytes) -> None:
        self._answer(connection, stream_id, rpc_pb2.PutResponse().SerializeToString())

    def _member_list(self, connection: Responder, stream_id: int, head: RequestHead, body: bytes) -> None:
        self.member_lists += 1
        if self.mood == "no leader":
            connection.fail(stream_id, Code.UNAVAILABLE, "etcdserver: no leader")
        elif self.mood == "answer" or not rpc_pb2.MemberListRequest.FromString(body).linearizable:
            members = [rpc_pb2.Member()] * self.cluster_size
            connection.respond(stream_id, rpc_pb2.MemberListResponse(members=members).SerializeToString())

    def _answer(self, connection: Responder, stream_id: int, answer: bytes) -> None:
        self.calls += 1
        if self.mood == "answer":
            connection.respond(stream_id, answer)
        elif self.mood == "no leader":
            connection.fail(stream_id, Code.UNAVAILABLE, "etcdserver: no leader")

    async def __aenter__(self) -> Self:
        self._server = await listen(self._grpc, self._host, self.port)
        self.port = self._server.sockets[0].getsockname()[1]
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        assert self._server is not None
        await close_server(self._server)
        await self._grpc.shutdown(0)
