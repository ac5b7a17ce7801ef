"""A pytest plugin that makes rare but legal timings common, so that a test with a race fails.

``--jitter KIND`` chooses what is delayed, and may be repeated. ``--jitter-seed`` and the test's name choose the delays.

* ``watch``: each watch lags by its own delay. etcd orders the events of one watch, but it promises no order between two
  watches, nor between a watch and the response to a write. A test that fails has assumed such an order.
* ``network``: each connection receives its data late, and in order. A test that fails has assumed that one client
  learns of a change no later than another.
* ``stall``: now and then the whole process stops, as on a busy machine. A test that fails has assumed that a short
  timer has not fired yet.

Nothing is lost, and nothing is reordered within a watch or a connection. Only the test's own process is affected. The
seed fixes the delays but not the scheduling of threads, so a failure is likely to repeat, but not certain to.

``tests.campaigns.jitter`` runs the recipes' tests with each kind and several seeds.
"""

from __future__ import annotations

import asyncio
import ctypes
from collections import defaultdict, deque
from collections.abc import Callable, Generator
from functools import partial
from random import Random

import pytest

from kvserver.proto.rpc_pb2 import WatchResponse
from kvserver.wire.client import ClientStream, GrpcConnection

ALL_WATCHES = -1
"""The watch id of the response to a progress request."""

LAG_SECONDS = (0.006, 0.03)
"""etcd serves a watch that has fallen behind only every 100 ms, so a real watch can lag by more than this."""

STALL_SECONDS = (0.35, 0.6)
"""Longer than the library's ``CLEANUP_SECONDS``, and shorter than any lease."""

STALL_PROBABILITY = 0.1
"""For each request, until the test has had its stalls."""

STALLS_PER_TEST_MAX = 3


class DelayLine:
    """Runs callbacks in order, each a fixed time after it was added."""

    def __init__(self, rng: Random) -> None:
        # Half of the delay lines have no delay, because a race needs one fast side.
        self._seconds = rng.choice([0, rng.uniform(*LAG_SECONDS)])
        self._held: deque[Callable[[], None]] = deque()

    def add(self, callback: Callable[[], None]) -> None:
        if not self._seconds:
            callback()
            return
        self._held.append(callback)
        asyncio.get_running_loop().call_later(self._seconds, self._run_next)

    def flush(self) -> None:
        """Run the waiting callbacks now."""
        while self._held:
            self._run_next()

    def _run_next(self) -> None:
        if self._held:
            self._held.popleft()()


def delay_watches(patch: pytest.MonkeyPatch, rng: Random) -> None:
    """Give each watch a delay line."""
    open_stream, on_message, on_end = GrpcConnection.stream, ClientStream.on_message, ClientStream.on_end
    lines: dict[ClientStream, dict[int, DelayLine]] = {}

    def flush(stream: ClientStream) -> None:
        for line in lines.get(stream, {}).values():
            line.flush()

    def start(connection: GrpcConnection, path: bytes, **options) -> ClientStream:
        stream = open_stream(connection, path, **options)
        if path.endswith(b"/Watch"):
            lines[stream] = defaultdict(lambda: DelayLine(rng))
        return stream

    def receive(stream: ClientStream, message: bytes) -> None:
        # The responses to create requests keep their order, because a client matches them by position.
        if stream not in lines or (response := WatchResponse.FromString(message)).created:
            on_message(stream, message)
        # The response to a progress request covers every watch of the stream, so it must follow all earlier events.
        elif response.watch_id == ALL_WATCHES:
            flush(stream)
            on_message(stream, message)
        else:
            lines[stream][response.watch_id].add(partial(on_message, stream, message))

    def end(stream: ClientStream, error: Exception | None) -> None:
        flush(stream)
        lines.pop(stream, None)
        on_end(stream, error)

    patch.setattr(GrpcConnection, "stream", start)
    patch.setattr(ClientStream, "on_message", receive)
    patch.setattr(ClientStream, "on_end", end)


def delay_connections(patch: pytest.MonkeyPatch, rng: Random) -> None:
    """Give each connection a delay line."""
    data_received, connection_lost = GrpcConnection.data_received, GrpcConnection.connection_lost
    lines: dict[GrpcConnection, DelayLine] = defaultdict(lambda: DelayLine(rng))

    def receive(connection: GrpcConnection, data: bytes) -> None:
        # A blocking caller reads its direct connection itself, so no timer could deliver the data later.
        if isinstance(connection.transport, asyncio.BaseTransport):
            lines[connection].add(partial(data_received, connection, data))
        else:
            data_received(connection, data)

    def lose(connection: GrpcConnection, error: Exception | None) -> None:
        if (line := lines.pop(connection, None)) is not None:
            line.flush()
        connection_lost(connection, error)

    patch.setattr(GrpcConnection, "data_received", receive)
    patch.setattr(GrpcConnection, "connection_lost", lose)


def stall_process(patch: pytest.MonkeyPatch, rng: Random) -> None:
    """Stop all threads before some requests, so that the running timers expire before the response arrives."""
    unary = GrpcConnection.unary
    stalls = [rng.uniform(*STALL_SECONDS) for _ in range(STALLS_PER_TEST_MAX)]

    def call(connection: GrpcConnection, *args, **options) -> asyncio.Future[bytes]:
        if rng.random() < STALL_PROBABILITY and stalls:
            _sleep_with_gil(stalls.pop())
        return unary(connection, *args, **options)

    patch.setattr(GrpcConnection, "unary", call)


def _sleep_with_gil(seconds: float) -> None:
    """Unlike ``time.sleep``, this also stops the threads of the library and of an embedded node."""
    ctypes.PyDLL(None).usleep(int(seconds * 1e6))


KINDS = {"watch": delay_watches, "network": delay_connections, "stall": stall_process}


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--jitter", action="append", default=[], choices=KINDS, help="add seeded delays of this kind")
    parser.addoption("--jitter-seed", type=int, default=0, help="the seed of those delays")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    seed = item.config.getoption("jitter_seed")
    with pytest.MonkeyPatch.context() as patch:
        for kind in item.config.getoption("jitter"):
            KINDS[kind](patch, Random(f"{seed} {kind} {item.nodeid}"))
        return (yield)
