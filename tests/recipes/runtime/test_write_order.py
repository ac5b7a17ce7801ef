"""How long a thread's next write waits for its interrupted one. In virtual time."""

from __future__ import annotations

import asyncio
import threading
from unittest.mock import Mock

import pytest

from kvserver.errors import Code
from kvserver.wire.client import UnaryFuture
from kvserver.wire.errors import GrpcError
from recipes._runtime.event_loops.write_order import BlockingCall, WriteOrder, blocking_call, has_interrupted_writes
from recipes.errors import DeadlineExceededError
from tests.support.virtual_time import elapsed, in_virtual_time, now, settle

virtual = in_virtual_time()

PUT = b"/etcdserverpb.KV/Put"
GRANT = b"/etcdserverpb.Lease/LeaseGrant"
DEADLINE = 10


def begin_call(thread: int | None = None) -> BlockingCall:
    call = BlockingCall(thread or threading.get_ident())
    blocking_call.set(call)
    return call


def send(order: WriteOrder, path: bytes = PUT) -> UnaryFuture:
    write = UnaryFuture()
    write.connection = Mock()
    write.deadline = now() + DEADLINE
    write.runs_to_end = False
    write.successor = None
    order.add(write, path)
    return write


@pytest.mark.parametrize(
    ("error", "waited"),
    [
        (None, 2),
        (GrpcError(Code.NOT_FOUND, "no such lease"), 2),
        (GrpcError(Code.UNAVAILABLE, "connection refused", sent=False), 2),
        (GrpcError(Code.UNAVAILABLE, "etcdserver: no leader"), 2),
        (GrpcError(Code.UNAVAILABLE, "connection lost"), DEADLINE),
        (GrpcError(Code.INTERNAL, "stream reset"), DEADLINE),
    ],
    ids=str,
)
@virtual
async def test_next_write_waits_for_a_conclusive_response_or_else_the_deadline(error, waited: int) -> None:
    order = WriteOrder()
    begin_call().is_interrupted = True
    write = send(order)
    write.get_loop().call_later(2, write.set_exception if error else write.set_result, error)
    begin_call()
    assert (order.is_clear(), has_interrupted_writes()) == (False, True)
    assert await order.wait(PUT, 30) == pytest.approx(30 - waited)
    assert (order.is_clear(), has_interrupted_writes()) == (True, False)


@virtual
async def test_write_that_times_out_behind_a_cancelled_one_says_why() -> None:
    order = WriteOrder()
    begin_call().is_interrupted = True
    write = send(order)
    write.cancel()
    begin_call()
    with pytest.raises(DeadlineExceededError, match="not sent in 3 s: an interrupted write"):
        await order.wait(PUT, 3)
    assert elapsed() == 3
    write.successor.set_result(b"")
    assert await order.wait(PUT, 3) == 3


@virtual
async def test_only_another_write_of_the_interrupted_thread_waits() -> None:
    order = WriteOrder()
    first = begin_call()
    write, grant = send(order), send(order, GRANT)
    assert (write.runs_to_end, grant.runs_to_end) == (True, False)
    assert (order.is_clear(), has_interrupted_writes()) == (True, False)
    first.is_interrupted = True
    assert await order.wait(PUT, 3) == 3
    begin_call()
    assert await order.wait(GRANT, 3) == 3
    begin_call(thread=-1)
    assert await order.wait(PUT, 3) == 3
    blocking_call.set(None)
    assert await order.wait(PUT, 3) == 3
    await order.wait_for_interrupted()
    assert not send(order).runs_to_end
    write.set_result(b"")
    await settle()


@virtual
async def test_each_write_that_a_thread_sent_itself_is_awaited() -> None:
    order = WriteOrder()
    begin_call()
    for seconds in (1, 3):
        order.add_interrupted(asyncio.create_task(asyncio.sleep(seconds)))
    await asyncio.sleep(2)
    assert has_interrupted_writes()
    await order.wait_for_interrupted()
    assert (elapsed(), has_interrupted_writes()) == (3, False)
