"""Explains which permission a request needs, since servers only report "permission denied"."""

from __future__ import annotations

import shlex
from collections.abc import Iterator

from kvserver.proto import rpc_pb2 as pb
from kvserver.proto.conventions import EVERY_KEY, prefix_end

PARTS_SHOWN_MAX = 3

Need = tuple[str, bytes, bytes]
"""``read`` or ``write``, and a range as in the protocol."""


def missing_permission(path: bytes, request: bytes, user: str) -> str:
    """Describe the permission that a user lacks, and the command that grants it.

    >>> put = pb.PutRequest(key=b"services/payments")
    >>> missing_permission(b"/etcdserverpb.KV/Put", put.SerializeToString(), "deploy")
    'user deploy may not write services/payments: kvctl role grant-permission <role> write services/payments'

    Args:
        path: The RPC that was denied.
        request: The serialized request.
        user: The user name; empty for a user authenticated by certificate.
    """
    who = f"user {user}" if user else "this user"
    needs = list(dict.fromkeys(_needs(path.rpartition(b"/")[2].decode(), request)))
    if not needs:
        return f"{who} may not do this: it requires the root role, or access to all keys of a lease"
    shown = [f"{kind} {_range(key, end)}" for kind, key, end in needs[:PARTS_SHOWN_MAX]]
    if len(needs) > 1:
        more = f" and {len(needs) - PARTS_SHOWN_MAX} more" if len(needs) > PARTS_SHOWN_MAX else ""
        return f"{who} may not do all of this: {', '.join(shown)}{more}"
    return f"{who} may not {shown[0]}: kvctl role grant-permission <role> {_command(*needs[0])}"


def _needs(method: str, request: bytes) -> Iterator[Need]:
    if method in ("Range", "RangeStream"):
        yield from _of_operation(pb.RequestOp(request_range=pb.RangeRequest.FromString(request)))
    elif method == "Put":
        yield from _of_operation(pb.RequestOp(request_put=pb.PutRequest.FromString(request)))
    elif method == "DeleteRange":
        yield from _of_operation(pb.RequestOp(request_delete_range=pb.DeleteRangeRequest.FromString(request)))
    elif method == "Txn":
        yield from _of_operation(pb.RequestOp(request_txn=pb.TxnRequest.FromString(request)))


def _of_operation(operation: pb.RequestOp) -> Iterator[Need]:
    kind = operation.WhichOneof("request")
    if kind == "request_range":
        yield "read", operation.request_range.key, operation.request_range.range_end
    elif kind == "request_put":
        yield "write", operation.request_put.key, b""
        if operation.request_put.prev_kv:
            yield "read", operation.request_put.key, b""
    elif kind == "request_delete_range":
        deletion = operation.request_delete_range
        yield "write", deletion.key, deletion.range_end
        if deletion.prev_kv:
            yield "read", deletion.key, deletion.range_end
    elif kind == "request_txn":
        txn = operation.request_txn
        for compare in txn.compare:
            yield "read", compare.key, compare.range_end
        for inner in (*txn.success, *txn.failure):
            yield from _of_operation(inner)


def _text(key: bytes) -> str:
    return key.decode("utf-8", "backslashreplace")


def _range(key: bytes, end: bytes) -> str:
    if not end:
        return _text(key)
    if end == EVERY_KEY:
        return "all keys" if key == b"\0" else f"all keys from {_text(key)} on"
    return f"all keys that begin with {_text(key)}" if end == prefix_end(key) else f"{_text(key)} to {_text(end)}"


def _command(kind: str, key: bytes, end: bytes) -> str:
    """Return the ``grant-permission`` arguments for a range."""
    if key == b"\0" and end == EVERY_KEY:
        return f"{kind} '' --prefix"
    words = f"{kind} {shlex.quote(_text(key))}"
    if end == EVERY_KEY:
        return f"{words} --from-key"
    if end and end == prefix_end(key):
        return f"{words} --prefix"
    return f"{words} {shlex.quote(_text(end))}" if end else words
