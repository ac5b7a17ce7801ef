"""A server that is short of memory resets a stalled call: a read is retried, and a write is not."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from unittest.mock import Mock

import pytest
import pytest_asyncio

from kvserver.proto.rpc_pb2 import RangeResponse
from kvserver.wire.frames import ErrorCode
from kvserver.wire.handlers import ServerStream, StreamHandler, StreamMethod
from kvserver.wire.responses import StreamingCall
from kvserver.wire.server import GrpcServer
from recipes import Client, OutcomeUnknownError
from tests.recipes.client.members import listen

pytestmark = pytest.mark.asyncio


@pytest_asyncio.fixture
async def evicted_once() -> AsyncIterator[Client]:
    """A client whose first call is reset."""
    calls: list[ServerStream] = []

    def respond(stream: ServerStream) -> None:
        assert isinstance(stream, StreamingCall)
        if stream is calls[0]:
            stream.reset(ErrorCode.INTERNAL_ERROR)
        else:
            stream.send(RangeResponse(count=7).SerializeToString())
            stream.finish()

    def begin(stream: ServerStream) -> StreamHandler:
        calls.append(stream)
        asyncio.get_running_loop().call_soon(respond, stream)
        return Mock(StreamHandler)

    grpc = GrpcServer({b"/etcdserverpb.KV/" + method: StreamMethod(begin) for method in (b"Range", b"Put")})
    server = await listen(grpc)
    async with Client(f"127.0.0.1:{server.sockets[0].getsockname()[1]}", timeout=60) as kv:
        yield kv
    server.close()
    await grpc.shutdown(0)


async def test_read_reset_by_an_overloaded_server_is_retried(evicted_once: Client) -> None:
    assert (await evicted_once.range("k", prefix=True)).count == 7


async def test_write_reset_by_an_overloaded_server_raises_outcome_unknown(evicted_once: Client) -> None:
    with pytest.raises(OutcomeUnknownError):
        await evicted_once.put("k", "v")
