"""When the check of a connection pings, tests, hedges and leaves, on scripted connections. In virtual time."""

from __future__ import annotations

import asyncio
import math
from unittest.mock import Mock

import pytest

from kvserver.errors import Code
from kvserver.proto import rpc_pb2
from kvserver.wire.client import GrpcError, UnaryFuture
from recipes._runtime.error_classification import NO_LEADER_TEXT
from recipes.client.transport import health_check
from recipes.client.transport.health_check import OneEndpointCheck, ServerHealthCheck
from recipes.client.transport.hold_down import HoldDown
from recipes.errors import UnavailableError
from tests.recipes.client.scripted import after, fixed_random, script
from tests.support.virtual_time import elapsed, in_virtual_time, now, settle

virtual = in_virtual_time()

both_checks = pytest.mark.parametrize("has_others", [False, True], ids=["one endpoint", "several"])


class Connection:
    """Has pending calls, and records its pings."""

    closed = False
    stream_count = 0
    bytes_received = 100
    quiet_seconds = 0.0
    seconds_since_message = math.inf

    def __init__(self, *, answers_pings: bool = False) -> None:
        self.calls: list[UnaryFuture] = []
        self.pinged_at: list[float] = []
        self.arrived: dict[UnaryFuture, int] = {}
        self._answers_pings = answers_pings

    @property
    def last_call(self) -> int:
        return len(self.calls)

    def unary(self, path: bytes = b"", message: bytes = b"", *, timeout_seconds: float = 60, **_) -> UnaryFuture:
        call = UnaryFuture()
        call.connection = self
        call.deadline = now() + timeout_seconds
        call.request = call.resend_at = None
        call.runs_to_end = False
        self.calls.append(call)
        return call

    def read(self, timeout: float = 60) -> UnaryFuture:
        call = self.unary(timeout_seconds=timeout)
        call.request = (b"/Range", b"")
        return call

    def unanswered(self, last_call: int) -> list[UnaryFuture]:
        return [call for call in self.calls[:last_call] if not call.done()]

    def response_bytes(self, call: UnaryFuture) -> int:
        return self.arrived.get(call, 0)

    def cancel_unary(self, call: UnaryFuture) -> None:
        pass

    def hand_over(self, call: UnaryFuture, successor: UnaryFuture) -> bool:
        return False

    def probe(self) -> bool:
        self.pinged_at.append(elapsed())
        if self._answers_pings:
            asyncio.get_running_loop().call_later(0.1, self.receive)
        return True

    def receive(self) -> None:
        self.bytes_received += 1


class Checked:
    """A check that follows ``first``, and can hedge on ``second``."""

    def __init__(self, has_others: bool, *, answers_pings: bool = False) -> None:
        self.first = Connection(answers_pings=answers_pings)
        self.second = Connection()
        self.elsewhere = script(self.second)
        self.left: list[tuple[float, str]] = []
        callbacks = (tuple, self._leave, lambda connection: self._leave(connection, "silent"))
        if has_others:
            self.health = ServerHealthCheck(lambda slow: self.elsewhere(), HoldDown(fixed_random()), *callbacks)
        else:
            self.health = OneEndpointCheck(*callbacks)
        self.health.follow(self.first)

    def _leave(self, connection: Connection, reason: str) -> None:
        self.left.append((elapsed(), reason))
        self.health.stop()


@both_checks
@pytest.mark.parametrize("is_direct", [False, True], ids=["own call", "included call"])
@virtual
async def test_silent_server_is_pinged_at_the_second_check_and_left_at_the_third(has_others, is_direct) -> None:
    checked = Checked(has_others)
    if is_direct:
        checked.health.include(Connection().unary())
    else:
        checked.first.unary()
    await asyncio.sleep(10)
    assert (checked.first.pinged_at, checked.left, checked.second.calls) == ([2], [(3, "silent")], [])


@both_checks
@pytest.mark.parametrize("state", ["idle", "answered", "closed", "stopped", "moved"])
@virtual
async def test_nothing_is_checked_without_a_pending_call_on_the_followed_connection(has_others, state) -> None:
    checked = Checked(has_others)
    if state != "idle":
        call = checked.first.unary()
        checked.health.include(call)
    await asyncio.sleep(1.5)
    if state == "answered":
        call.set_result(b"")
    elif state == "closed":
        checked.first.closed = True
    elif state == "stopped":
        await checked.health.close()
        checked.health.include(call)
        checked.health.on_failover()
    elif state == "moved":
        checked.health.suspect()
        checked.health.follow(checked.second)
    await asyncio.sleep(10)
    assert (checked.first.pinged_at, checked.second.pinged_at, checked.second.calls, checked.left) == ([], [], [], [])
    assert not checked.health._included or state == "closed"


@both_checks
@virtual
async def test_new_connection_is_not_blamed_for_the_ping_of_the_previous_one(has_others: bool) -> None:
    checked = Checked(has_others)
    checked.first.unary()
    await asyncio.sleep(2.5)
    checked.second.bytes_received = 7
    checked.second.unary()
    checked.health.follow(checked.second)
    await asyncio.sleep(10)
    assert (checked.second.pinged_at, checked.left) == ([4.5], [(5.5, "silent")])


@both_checks
@virtual
async def test_server_that_keeps_sending_is_not_pinged_although_a_call_is_overdue(has_others: bool) -> None:
    checked = Checked(has_others)
    checked.first.unary()
    for _ in range(10):
        checked.first.receive()
        await asyncio.sleep(0.45)
    assert (checked.first.pinged_at, checked.left) == ([], [])


@both_checks
@virtual
async def test_server_that_answers_pings_keeps_its_overdue_write(has_others: bool) -> None:
    checked = Checked(has_others, answers_pings=True)
    checked.first.unary()
    await asyncio.sleep(6.5)
    assert (checked.first.pinged_at, checked.left, checked.first.last_call) == ([2, 4, 6], [], 1)


@pytest.mark.parametrize(("quiet_seconds", "pinged_at"), [(0.0, 2), (0.3, 1.7), (0.9, 1.5)])
@pytest.mark.parametrize(("has_others", "test_reads"), [(False, 0), (True, 1)])
@virtual
async def test_silence_after_a_call_counts_from_its_response_if_a_watch_is_open(
    has_others: bool, test_reads: int, quiet_seconds: float, pinged_at: float
) -> None:
    checked = Checked(has_others)
    checked.first.stream_count = 1
    checked.first.quiet_seconds = quiet_seconds
    checked.first.unary().set_result(b"")
    checked.first.receive()
    await asyncio.sleep(2.2)
    assert (checked.first.pinged_at, checked.first.last_call) == ([pinged_at], 1 + test_reads)


@pytest.mark.parametrize(("streams", "has_called"), [(0, True), (1, False)])
@virtual
async def test_silence_is_no_suspicion_without_both_a_call_and_a_watch(streams: int, has_called: bool) -> None:
    checked = Checked(has_others=True)
    checked.first.stream_count = streams
    if has_called:
        checked.first.unary().set_result(b"")
    checked.first.receive()
    await asyncio.sleep(5)
    assert checked.first.pinged_at == []


@pytest.mark.parametrize(
    ("outcome", "asks_again", "leaves"),
    [
        (1, False, False),
        (2, True, False),
        (None, False, False),
        (GrpcError(Code.UNAVAILABLE, NO_LEADER_TEXT), False, True),
        (GrpcError(Code.DEADLINE_EXCEEDED, "late"), True, False),
    ],
    ids=["sole member", "two members", "pending", "no leader", "timeout"],
)
@virtual
async def test_only_endpoint_is_asked_for_its_leader_once_per_suspicion(outcome, asks_again, leaves) -> None:
    checked = Checked(has_others=False, answers_pings=True)
    checked.health.suspect()
    await asyncio.sleep(1.5)
    [read] = checked.first.calls
    if isinstance(outcome, GrpcError):
        read.set_exception(outcome)
    elif outcome:
        read.set_result(rpc_pb2.MemberListResponse(members=[rpc_pb2.Member()] * outcome).SerializeToString())
    await asyncio.sleep(2)
    assert checked.first.last_call == 1
    checked.health.suspect()
    await asyncio.sleep(1)
    assert (checked.first.last_call, checked.left) == (1 + asks_again, [(1.5, NO_LEADER_TEXT)] * leaves)
    checked.first.calls[-1].cancel()
    await settle()


@pytest.mark.parametrize("returns", [False, True])
@virtual
async def test_failover_gives_up_a_write_at_its_resend_time_unless_the_channel_has_returned(returns: bool) -> None:
    checked = Checked(has_others=False, answers_pings=True)
    plain, resendable = checked.first.unary(), checked.first.unary()
    resendable.resend_at = now() + 0.5
    checked.health.on_failover()
    if returns:
        checked.health.follow(checked.first)
    await asyncio.sleep(0.4)
    assert not resendable.done()
    await asyncio.sleep(0.2)
    assert (plain.done(), resendable.done() and resendable.exception() is not None) == (False, not returns)


@pytest.mark.parametrize("is_arriving", [False, True])
@both_checks
@virtual
async def test_failover_moves_a_limited_number_of_reads_unless_one_is_arriving(has_others, is_arriving, monkeypatch):
    monkeypatch.setattr(health_check, "HEDGED_READS_MAX", 2)
    checked = Checked(has_others)
    reads = [checked.first.read() for _ in range(3)]
    checked.first.arrived[reads[0]] = int(is_arriving)
    checked.health.on_failover()
    await asyncio.sleep(5)
    given_up = [read for read in reads if read.done() and read.exception()]
    assert len(checked.second.calls if has_others else given_up) == (0 if is_arriving else 2)
    assert checked.first.pinged_at == []


@virtual
async def test_read_is_hedged_once_with_its_own_deadline_and_again_after_a_failure() -> None:
    checked = Checked(has_others=True, answers_pings=True)
    checked.elsewhere = script(UnavailableError("down"), after(0.5, checked.second))
    checked.first.read(timeout=3.5)
    read = checked.first.read()
    read.runs_to_end = True
    await asyncio.sleep(5.8)
    [copy] = checked.second.calls
    assert (copy.deadline, copy.runs_to_end) == (read.deadline, True)
    copy.set_exception(GrpcError(Code.UNAVAILABLE, "reset"))
    await asyncio.sleep(1)
    checked.second.calls[1].set_result(b"value")
    await settle()
    assert (read.result(), checked.left) == (b"value", [(6.8, "another server responded first")])


@virtual
async def test_hedge_that_responds_with_the_first_server_causes_no_failover() -> None:
    checked = Checked(has_others=True, answers_pings=True)
    read = checked.first.read()
    await asyncio.sleep(2.5)
    [copy] = checked.second.calls
    checked.first.arrived[read] = checked.second.arrived[copy] = 5
    await asyncio.sleep(1)
    copy.set_result(b"second")
    read.set_result(b"first")
    await settle()
    assert (checked.left, checked.health._hedged_reads) == ([], set())


@virtual
async def test_close_ends_the_search_for_a_second_server() -> None:
    checked = Checked(has_others=True)
    checked.elsewhere = Mock(side_effect=asyncio.Future)
    checked.first.read()
    await asyncio.sleep(2.5)
    await checked.health.close()
    assert asyncio.all_tasks() == {asyncio.current_task()}


@virtual
async def test_calls_are_not_collected_once_the_connection_has_closed() -> None:
    checked = Checked(has_others=False)
    checked.first.closed = True
    await asyncio.sleep(2)
    checked.health.include(Connection().unary())
    assert not checked.health._included
