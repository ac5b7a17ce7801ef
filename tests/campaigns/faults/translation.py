"""Between the checker's terms and the protocol's messages."""

from __future__ import annotations

from typing import Any

from kvserver.proto import kv_pb2, rpc_pb2
from tests.campaigns.faults.checker import Answer, Compare, Delete, Event, Get, KeyValue, Put, Request, Result, Revoke


def key_value(kv: kv_pb2.KeyValue) -> KeyValue:
    """From the protocol."""
    return KeyValue(kv.key, kv.value, kv.create_revision, kv.mod_revision, kv.version, kv.lease)


def event(message: kv_pb2.Event) -> Event:
    """From the protocol."""
    gone = message.type == kv_pb2.Event.DELETE
    return Event(message.kv.key, message.kv.mod_revision, None if gone else key_value(message.kv))


def to_message(request: Request) -> tuple[str, Any]:
    """Return the call that a request makes and its message: a plain one where it is one operation, else a txn."""
    if not request.compares and len(request.success) == 1 and not request.failure:
        match request.success[0]:
            case Put(key, value, lease):
                return "put", rpc_pb2.PutRequest(key=key, value=value, lease=lease)
            case Delete(key, end):
                return "delete_range", rpc_pb2.DeleteRangeRequest(key=key, range_end=end)
            case Get(key, end):
                return "range", rpc_pb2.RangeRequest(key=key, range_end=end)
            case Revoke(lease):
                return "lease_revoke", rpc_pb2.LeaseRevokeRequest(ID=lease)
    return "txn", rpc_pb2.TxnRequest(
        compare=[_compare(compare) for compare in request.compares],
        success=[_operation(operation) for operation in request.success],
        failure=[_operation(operation) for operation in request.failure],
    )


def to_answer(call: str, response: Any) -> Answer:
    """Read the response of a call that :func:`to_message` made."""
    revision = response.header.revision
    match call:
        case "delete_range":
            return Answer(revision, True, (int(response.deleted),))
        case "range":
            return Answer(revision, True, (tuple(key_value(kv) for kv in response.kvs),))
        case "txn":
            return Answer(revision, response.succeeded, tuple(_result(each) for each in response.responses))
    return Answer(revision, True, (None,))


def _operation(operation: Put | Delete | Get | Revoke) -> rpc_pb2.RequestOp:
    match operation:
        case Put(key, value, lease):
            return rpc_pb2.RequestOp(request_put=rpc_pb2.PutRequest(key=key, value=value, lease=lease))
        case Delete(key, end):
            return rpc_pb2.RequestOp(request_delete_range=rpc_pb2.DeleteRangeRequest(key=key, range_end=end))
        case Get(key, end):
            return rpc_pb2.RequestOp(request_range=rpc_pb2.RangeRequest(key=key, range_end=end))
    raise ValueError(operation)


def _compare(compare: Compare) -> rpc_pb2.Compare:
    message = rpc_pb2.Compare(key=compare.key, result=rpc_pb2.Compare.EQUAL)
    if compare.target == "value":
        message.target, message.value = rpc_pb2.Compare.VALUE, compare.expected
    elif compare.target == "version":
        message.target, message.version = rpc_pb2.Compare.VERSION, compare.expected
    else:
        message.target, message.mod_revision = rpc_pb2.Compare.MOD, compare.expected
    return message


def _result(response: rpc_pb2.ResponseOp) -> Result:
    kind = response.WhichOneof("response")
    if kind == "response_put":
        return None
    if kind == "response_delete_range":
        return int(response.response_delete_range.deleted)
    return tuple(key_value(kv) for kv in response.response_range.kvs)
