"""Explains which permission a request lacks, since servers only report "permission denied". No I/O."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from kvserver.proto import auth_pb2
from kvserver.proto import rpc_pb2 as pb
from kvserver.proto.conventions import EVERY_KEY, prefix_end
from recipes.client.transport.permission_advice import Need, grant_command, shown

PARTS_SHOWN_MAX = 3

_READ = auth_pb2.Permission.READ
_WRITE = auth_pb2.Permission.WRITE


def missing_permission(
    path: bytes, request: bytes, user: str, granted: Sequence[auth_pb2.Permission] | None = None
) -> str:
    """Describe the permission that a user lacks, and the command that grants it.

    >>> put = pb.PutRequest(key=b"colour")
    >>> missing_permission(b"/etcdserverpb.KV/Put", put.SerializeToString(), "deploy")
    'user deploy may not write colour: kvctl role grant-permission ROLE readwrite colour'

    Args:
        path: The RPC that was denied.
        request: The serialized request.
        user: The user name; empty for a user authenticated by certificate.
        granted: The permissions of the user's roles, or None if they are unknown.
    """
    who = f"user {user}" if user else "this user"
    needs = list(dict.fromkeys(_needs(path.rpartition(b"/")[2].decode(), request)))
    if granted is not None:
        needs = [need for need in needs if not is_granted(need, granted)]
    if not needs:
        return f"{who} may not do this: it requires the root role, or access to all keys of a lease"
    # List the writes first, because they are the permissions that a user most likely lacks.
    needs.sort(key=lambda need: need.access != "write")
    parts = ", ".join(f"{need.access} {_range(need.key, need.end)}" for need in needs[:PARTS_SHOWN_MAX])
    if len(needs) > PARTS_SHOWN_MAX:
        parts += f" and {len(needs) - PARTS_SHOWN_MAX} more"
    if granted is None and len(needs) > 1:
        parts = f"do all of this: {parts}"
    return f"{who} may not {parts}: {grant_command(needs)}"


def allowed_ranges(spans: Iterable[tuple[bytes, bytes]]) -> list[tuple[bytes, bytes]]:
    r"""Merge the ranges of permissions. A single key becomes a range too.

    >>> allowed_ranges([(b"a", b"c"), (b"b", b"d"), (b"k", b""), (b"x", b"\0"), (b"y", b"z")])
    [(b'a', b'd'), (b'k', b'k\x00'), (b'x', b'\x00')]
    """
    merged: list[tuple[bytes, bytes]] = []
    for key, end in sorted((key, end or key + b"\0") for key, end in spans):
        touches_previous = bool(merged) and (merged[-1][1] == EVERY_KEY or key <= merged[-1][1])
        if touches_previous:
            first, last = merged[-1]
            merged[-1] = first, EVERY_KEY if EVERY_KEY in (last, end) else max(last, end)
        else:
            merged.append((key, end))
    return merged


def is_granted(need: Need, granted: Sequence[auth_pb2.Permission]) -> bool:
    """Return whether permissions cover a need, alone or together."""
    useless = _WRITE if need.access == "read" else _READ
    end = need.end or need.key + b"\0"
    for first, last in allowed_ranges((one.key, one.range_end) for one in granted if one.permType != useless):
        # As a range's end, EVERY_KEY means "unbounded", but it sorts before all keys. So it needs its own comparisons.
        covers_end = last == EVERY_KEY or (end != EVERY_KEY and end <= last)
        if first <= need.key and covers_end:
            return True
    return False


def _needs(method: str, request: bytes) -> Iterator[Need]:
    if method in ("Range", "RangeStream"):
        yield from _of_operation(pb.RequestOp(request_range=pb.RangeRequest.FromString(request)))
    elif method == "Put":
        yield from _of_operation(pb.RequestOp(request_put=pb.PutRequest.FromString(request)))
    elif method == "DeleteRange":
        yield from _of_operation(pb.RequestOp(request_delete_range=pb.DeleteRangeRequest.FromString(request)))
    elif method == "Txn":
        yield from _of_operation(pb.RequestOp(request_txn=pb.TxnRequest.FromString(request)))
    elif method == "Watch":
        watch = pb.WatchCreateRequest.FromString(request)
        yield Need("read", watch.key, watch.range_end)


def _of_operation(operation: pb.RequestOp) -> Iterator[Need]:
    kind = operation.WhichOneof("request")
    if kind == "request_range":
        yield Need("read", operation.request_range.key, operation.request_range.range_end)
    elif kind == "request_put":
        yield Need("write", operation.request_put.key, b"")
        if operation.request_put.prev_kv:
            yield Need("read", operation.request_put.key, b"")
    elif kind == "request_delete_range":
        deletion = operation.request_delete_range
        yield Need("write", deletion.key, deletion.range_end)
        if deletion.prev_kv:
            yield Need("read", deletion.key, deletion.range_end)
    elif kind == "request_txn":
        txn = operation.request_txn
        for compare in txn.compare:
            yield Need("read", compare.key, compare.range_end)
        for inner in (*txn.success, *txn.failure):
            yield from _of_operation(inner)


def _range(key: bytes, end: bytes) -> str:
    if not end:
        return shown(key)
    if end == EVERY_KEY:
        return "all keys" if key == b"\0" else f"all keys from {shown(key)} on"
    return f"all keys that begin with {shown(key)}" if end == prefix_end(key) else f"{shown(key)} to {shown(end)}"
