"""A member with a small quota, and the writes that fill and empty it."""

from __future__ import annotations

from collections.abc import Callable

from google.protobuf.message import Message

from kvserver import errors, limits
from kvserver.mvcc.txn import Txn
from kvserver.proto import rpc_pb2 as pb
from tests.kvserver.node.shell import Shell, Ticket, put

QUOTA = 200_000
AUTO = {"cluster_version": "3.7.0+4", "space_policy": "auto", "compacts_under_pressure": True, "quota_bytes": QUOTA}
MIB = 1024 * 1024
VALUE = bytes(900)
QUIET_TICKS = round(10 * limits.SPACE_ALARM_QUIET_SECONDS) + 2

CALLS = {pb.PutRequest: "put", pb.TxnRequest: "txn", pb.DeleteRangeRequest: "delete_range"}

SMALL_MEMORY = {"quota_bytes": 1 << 30, "memory_bytes": limits.MEMORY_BUDGET_BYTES_MIN}


def member(**changes: object) -> Shell:
    shell = Shell(**{**AUTO, **changes})
    shell.service.request_bytes_max = MIB
    shell.ticks()
    return shell


def submit(shell: Shell, message: Message) -> Ticket:
    """Begin a write as a client's call does."""
    ticket = Ticket(shell, message)
    parsed = Txn(message) if isinstance(message, pb.TxnRequest) else message
    getattr(shell.service, CALLS.get(type(message), "lease_grant"))(message.SerializeToString(), parsed, ticket)
    return ticket


def accepts(shell: Shell, message: Message, settle: Callable[[], None] | None = None) -> bool:
    """Return whether a write is applied; False if it is rejected for lack of space. No time passes."""
    ticket = submit(shell, message)
    (settle or shell.settle)()
    if not ticket.done:
        # The write was rejected together with other writes in flight, and is retried at the next tick.
        shell.ticks(settled=False)
        (settle or shell.settle)()
    assert isinstance(ticket.result, bytes | errors.NoSpaceError), ticket.result
    return isinstance(ticket.result, bytes)


def fill(shell: Shell, settle: Callable[[], None] | None = None, value: bytes = VALUE) -> int:
    """Put new keys until one is rejected, and then small ones; return how many of the first were accepted."""
    count = next(n for n in range(100_000) if not accepts(shell, put(b"item/%05d" % n, value), settle))
    next(n for n in range(100_000) if not accepts(shell, put(b"rest/%05d" % n, b""), settle))
    return count


def alarms(shell: Shell) -> list[int]:
    return [alarm.alarm for alarm in shell.machine.alarms()]


def put_op(key: bytes, value: bytes = b"v", lease: int = 0) -> pb.RequestOp:
    return pb.RequestOp(request_put=pb.PutRequest(key=key, value=value, lease=lease))


def delete_op(key: bytes, end: bytes = b"") -> pb.RequestOp:
    return pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=key, range_end=end))


def delete_items() -> pb.DeleteRangeRequest:
    return pb.DeleteRangeRequest(key=b"item/", range_end=b"item0")
