"""However many HTTP connections are busy, the event loop keeps turning for Raft's messages and timers."""

from __future__ import annotations

import asyncio
import socket
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from kvserver.limits import WIRE_SLICE_SECONDS
from kvserver.web import time_slices
from kvserver.web.exchange import Exchange
from kvserver.web.json_streaming import Conversion, Slices
from kvserver.web.time_slices import TimeSlices
from tests.kvserver.web.support import Rpcs, serving
from tests.support.garbage import collector_off, garbage_left_by
from tests.support.waiting import eventually, run_ready_tasks

pytestmark = pytest.mark.asyncio

RANGE = b'POST /v3/kv/range HTTP/1.1\r\nHost: x\r\n%bContent-Length: 14\r\n\r\n{"key":"Zm9v"}'
PATHS = {"fast path": b"", "Tornado": b"Connection: close\r\n"}


class SlowWork:
    """Work that takes a whole time slice on a fake clock, and is counted by iteration of the event loop."""

    def __init__(self) -> None:
        self.now = 0.0
        self.by_iteration: Counter[int] = Counter()
        self.has_begun = asyncio.Event()
        self._iteration = 0
        self._counting: asyncio.Handle | None = None

    def do(self) -> None:
        if self._counting is None:
            self._counting = asyncio.get_running_loop().call_soon(self._end_iteration)
        self.has_begun.set()
        self.now += 1.1 * WIRE_SLICE_SECONDS
        self.by_iteration[self._iteration] += 1

    def _end_iteration(self) -> None:
        self._iteration += 1
        self._counting = None


@pytest.fixture
def work(monkeypatch: pytest.MonkeyPatch) -> SlowWork:
    slow = SlowWork()
    monkeypatch.setattr(time_slices, "time", SimpleNamespace(monotonic=lambda: slow.now))
    serve_range = Rpcs.range

    def slow_range(*arguments):
        slow.do()
        serve_range(*arguments)

    monkeypatch.setattr(Rpcs, "range", slow_range)
    return slow


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as closing:
        yield closing


def send_from_new_connections(stack: ExitStack, port: int, request: bytes, count: int) -> list[socket.socket]:
    """Send the requests without letting the event loop run, so that the server finds them all at once."""
    clients = [stack.enter_context(socket.create_connection(("127.0.0.1", port))) for _ in range(count)]
    for client in clients:
        client.sendall(request)
        client.setblocking(False)
    return clients


@pytest.mark.parametrize("path", PATHS)
async def test_requests_of_many_connections_are_spread_over_loop_iterations(work, stack, path: str) -> None:
    async with serving() as served:
        for client in send_from_new_connections(stack, served.port, RANGE % PATHS[path], 30):
            assert (await asyncio.get_running_loop().sock_recv(client, 1000)).startswith(b"HTTP/1.1 200")
    assert work.by_iteration.total() == 30
    assert max(work.by_iteration.values()) <= 3


@pytest.mark.parametrize("path", PATHS)
async def test_deferred_request_of_a_client_that_has_half_closed_gets_its_response(work, stack, path: str) -> None:
    loop = asyncio.get_running_loop()
    async with serving() as served:
        clients = send_from_new_connections(stack, served.port, RANGE % PATHS[path], 30)
        for client in clients:
            client.shutdown(socket.SHUT_WR)
        for client in clients:
            assert (await loop.sock_recv(client, 1000)).startswith(b"HTTP/1.1 200")
            assert await loop.sock_recv(client, 1000) == b""


@pytest.mark.parametrize("path", PATHS)
async def test_deferred_requests_of_departed_clients_are_handled_and_leave_no_garbage(work, stack, path: str) -> None:
    async with serving() as served:
        with collector_off():
            for client in send_from_new_connections(stack, served.port, RANGE % PATHS[path], 30):
                client.close()
            await eventually(lambda: work.by_iteration.total() == 30)
            assert await garbage_left_by(Exchange) == set()


async def test_deferred_request_is_dropped_when_its_connection_is_aborted(work, stack) -> None:
    async with serving() as served:
        send_from_new_connections(stack, served.port, RANGE % b"", 30)
        await work.has_begun.wait()
        served.web.abort()
        handled = work.by_iteration.total()
        await run_ready_tasks()
        assert work.by_iteration.total() == handled < 30


@pytest.mark.parametrize("path", PATHS)
async def test_bug_in_a_handler_responds_with_500_and_spares_the_other_requests(caplog, path: str) -> None:
    async with serving() as served:
        served.node.healthy = Mock(side_effect=KeyError("a bug"))
        statuses = []
        for request in (b"GET /health HTTP/1.1\r\nHost: x\r\n%b\r\n", RANGE):
            client = await served.connect()
            await client.send(request % PATHS[path])
            statuses.append((await client.answer()).status)
            await client.close()
    assert statuses == [500, 200]
    assert "failed to handle GET /health" in caplog.text


def three_slices(work: SlowWork) -> Slices:
    for _ in range(3):
        work.do()
        yield
    return [b"{}"]


async def test_conversions_share_a_time_slice_and_a_deferred_one_can_be_cancelled(work, monkeypatch) -> None:
    monkeypatch.setattr("kvserver.web.json_streaming.time", time_slices.time)
    shared = TimeSlices()
    results: list[object] = []
    conversions = [Conversion(three_slices(work), results.append, shared) for _ in range(20)]
    for conversion in conversions:
        conversion.run()
    conversions[10].cancel()
    await eventually(lambda: len(results) >= 19)
    await run_ready_tasks()
    assert results == [[b"{}"]] * 19
    assert max(work.by_iteration.values()) <= 3
