"""Backpressure between sans-I/O clients and server connections that share a request budget."""

from __future__ import annotations

from random import Random

import pytest

from kvserver import limits
from kvserver.errors import Code
from kvserver.request_budget import RequestBudget, RequestShares
from kvserver.wire import client_connection
from kvserver.wire.limits import WireLimits
from kvserver.wire.server_connection import ServerConnection
from tests.kvserver.wire.raw import Server, message
from tests.kvserver.wire.scripted_client import Outcome, Recorder
from tests.support.clock import Clock

pytestmark = pytest.mark.slow

MIB = 1 << 20
LIMITS = WireLimits(stream_window_bytes=65_536, connection_window_bytes=MIB)


class Network:
    """Clients of one server, whose calls are answered when the test says so."""

    def __init__(self, shares: RequestShares, wire_limits: WireLimits = LIMITS) -> None:
        self.limits = wire_limits
        self.timer = Clock()
        self.budget = RequestBudget(shares, self.timer.call_later)
        self.server = Server()
        self.links: dict[client_connection.ClientConnection, ServerConnection] = {}
        self.peak_bytes = 0

    def connect(self) -> client_connection.ClientConnection:
        clock = self.server.clock
        client = client_connection.ClientConnection(
            "test", scheme="http", user_agent="tests", limits=WireLimits(), clock=clock, completion_type=Outcome
        )
        self.links[client] = ServerConnection(self.server.routes, self.limits, clock, requests=self.budget)
        self.settle()
        return client

    def step(self) -> bool:
        """Make one round trip on each connection; return whether anything was sent."""
        self.timer.advance(0)
        has_moved = False
        for client, server in self.links.items():
            for sender, receiver in ((client, server), (server, client)):
                data = sender.data_to_send()
                receiver.receive(data)
                assert receiver.fault is None
                has_moved |= bool(data)
                self.peak_bytes = max(self.peak_bytes, self.budget.used_bytes)
        return has_moved

    def settle(self) -> None:
        while self.step():
            pass

    def respond(self) -> None:
        while self.server.calls:
            conn, stream_id, _, body = self.server.calls.pop()
            conn.respond(stream_id, b"%d" % len(body))

    def finish(self) -> None:
        self.settle()
        while self.server.calls:
            self.respond()
            self.settle()


def call(client: client_connection.ClientConnection, size: int, timeout: float | None = None) -> Outcome:
    outcome = Outcome()
    client.start_unary(outcome, b"/test.Echo/Hold", bytes(size), timeout)
    return outcome


@pytest.fixture
def interleaving(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make clients send a piece of each request in turn, as other gRPC libraries do."""
    monkeypatch.setattr(client_connection, "WIRE_UPLOAD_BYTES", 1 << 40)


@pytest.mark.usefixtures("interleaving")
@pytest.mark.parametrize("size", [30_000, 100_000])
def test_interleaving_clients_are_slowed_down_and_none_is_rejected(size: int) -> None:
    network = Network(RequestShares(MIB, 4 * MIB))
    outcomes = [call(client, size) for client in (network.connect(), network.connect()) for _ in range(300)]
    network.finish()
    assert {outcome.result for outcome in outcomes} == {b"%d" % size}
    assert network.peak_bytes <= 5 * MIB
    assert network.budget.used_bytes == 0


def test_client_finishes_large_requests_before_it_begins_more() -> None:
    network = Network(RequestShares())
    client = network.connect()
    outcomes = [call(client, 100_000) for _ in range(200)]
    while network.step():
        network.respond()
    assert {outcome.result for outcome in outcomes} == {b"100000"}
    assert network.peak_bytes < 3 * MIB


def test_streams_and_small_calls_pass_the_waiting_requests_of_their_connection() -> None:
    network = Network(RequestShares(MIB, 4 * MIB))
    client = network.connect()
    opened_before, opened_after = Recorder(client), Recorder(client)
    client.start_stream(opened_before, b"/test.Echo/Chat")
    # This message is larger than the flow control window that the server grants while it throttles.
    opened_before.send_framed(message(bytes(9000)))
    for _ in range(5):
        call(client, 900_000)
    network.settle()
    client.start_stream(opened_after, b"/test.Echo/Chat")
    for stream in [opened_before, opened_after] * 500:
        stream.send_framed(message(b"echo" * 50))
    call(client, 10)
    call(client, 20_000)
    network.settle()
    assert [len(body) for *_, body in network.server.calls] == [900_000, 10, 20_000]
    assert len(opened_before.messages) == len(opened_after.messages) == 500


def test_request_of_100_kb_is_sent_without_waiting_for_window() -> None:
    network = Network(RequestShares.of(0), WireLimits(stream_window_bytes=limits.REQUEST_STREAM_WINDOW_BYTES))
    client = network.connect()
    call(client, 100_000)
    network.links[client].receive(client.data_to_send())
    assert len(network.server.calls) == 1


@pytest.mark.usefixtures("interleaving")
def test_no_stream_lacks_window_while_the_buffer_has_room() -> None:
    network = Network(RequestShares(MIB, 32 * MIB))
    client = network.connect()
    for _ in range(12):
        call(client, 900_000)
    network.settle()
    assert client._queued_bytes == 0
    assert client._peer_window == LIMITS.stream_window_bytes
    assert len(network.server.calls) == 1


@pytest.mark.parametrize("frozen", [10, 100])
def test_frozen_uploads_do_not_delay_a_healthy_one(frozen: int) -> None:
    network = Network(RequestShares(2 * MIB, 64 * MIB))
    for _ in range(frozen):
        client = network.connect()
        call(client, 900_000)
        network.links.pop(client).receive(client.data_to_send())
    healthy = call(network.connect(), 900_000)
    # The call must finish although the clock does not advance.
    network.finish()
    assert healthy.result == b"900000"


def test_initial_window_is_restored_once_nothing_waits() -> None:
    network = Network(RequestShares(MIB, 4 * MIB))
    client = network.connect()
    windows = []
    # Five such requests exceed the server's request budget, so some of them have to wait.
    for _ in range(5):
        call(client, 900_000)
    for proceed in (network.settle, network.finish):
        proceed()
        network.links[client].on_tick(network.server.clock())
        network.settle()
        windows.append(client._peer_window)
    assert windows == [1024, LIMITS.stream_window_bytes]


def test_request_whose_timeout_passes_while_it_waits_is_not_run() -> None:
    network = Network(RequestShares(MIB, 4 * MIB))
    client = network.connect()
    call(client, 900_000)
    late = call(client, 900_000, timeout=0.1)
    network.settle()
    network.server.clock.now += 3
    network.finish()
    assert late.error.code == Code.DEADLINE_EXCEEDED


@pytest.mark.parametrize("seed", range(20))
def test_every_call_ends_and_nothing_leaks_under_cancellations_stalls_and_disconnects(seed: int) -> None:
    rng = Random(seed)
    network = Network(RequestShares(200_000, rng.choice([100_000, 8 * MIB])))
    clients = [network.connect() for _ in range(3)]
    calls = []
    for _ in range(200):
        client = rng.choice(clients)
        calls.append((client, call(client, rng.choice([10, 1020, 5000, 40_000, 65_531, 300_000]))))
        if rng.random() < 0.2:
            client, outcome = calls.pop(rng.randrange(len(calls)))
            client.cancel_unary(outcome)
        if rng.random() < 0.1:
            network.timer.advance(1)
            network.links[client].on_tick(network.server.clock())
        rng.choice([network.step, network.respond])()
    network.links.pop(clients[0]).connection_failed("lost")
    clients[0].connection_failed("lost")
    network.finish()
    assert all(outcome.done() for _, outcome in calls)
    assert {outcome.error.message for _, outcome in calls if outcome.error} <= {"lost", "etcdserver: too many requests"}
    assert (network.budget.used_bytes, network.budget.waiting) == (0, 0)


@pytest.mark.parametrize("size", [100, 30_000, 100_000])
def test_paused_stream_gets_about_one_window_and_resumes(size: int) -> None:
    network = Network(RequestShares(MIB, 4 * MIB))
    client = network.connect()
    stream = Recorder(client)
    client.start_stream(stream, b"/test.Echo/Chat")
    network.settle()
    [chat] = network.server.chats
    chat.stream.pause_requests(True)
    count = MIB // size
    for _ in range(count):
        stream.send_framed(message(bytes(size)))
    other = call(client, 200_000)
    network.finish()
    assert 0 < len(chat.events) * size <= LIMITS.stream_window_bytes + size
    assert other.result == b"200000"
    chat.stream.pause_requests(False)
    network.settle()
    assert len(chat.events) == count
