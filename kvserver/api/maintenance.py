"""The Maintenance service: Alarm, Status, Defragment, Hash, HashKV, Snapshot, MoveLeader, Downgrade."""

from __future__ import annotations

from contextlib import aclosing
from functools import partial

from kvserver.api.calls import read_call, unchecked
from kvserver.api.streams import TaskCall, checked
from kvserver.bbolt.buckets import STORAGE_VERSION
from kvserver.node.service import NodeService
from kvserver.proto.rpc_pb2 import (
    AlarmRequest,
    DefragmentRequest,
    DowngradeRequest,
    HashKVRequest,
    HashRequest,
    MoveLeaderRequest,
    SnapshotRequest,
    SnapshotResponse,
    StatusRequest,
)
from kvserver.wire.server import StreamMethod, UnaryMethod

PREFIX = b"/etcdserverpb.Maintenance/"


def methods(node: NodeService) -> dict[bytes, UnaryMethod | StreamMethod]:
    """Return the service's methods by path."""
    return {
        PREFIX + b"Alarm": UnaryMethod(read_call(node, "Alarm", AlarmRequest.FromString, unchecked, node.alarm)),
        PREFIX + b"Status": UnaryMethod(read_call(node, "Status", StatusRequest.FromString, unchecked, node.status)),
        PREFIX + b"Defragment": UnaryMethod(
            read_call(node, "Defragment", DefragmentRequest.FromString, unchecked, node.defragment)
        ),
        PREFIX + b"Hash": UnaryMethod(read_call(node, "Hash", HashRequest.FromString, unchecked, node.hash)),
        PREFIX + b"HashKV": UnaryMethod(read_call(node, "HashKV", HashKVRequest.FromString, unchecked, node.hash_kv)),
        PREFIX + b"MoveLeader": UnaryMethod(
            read_call(node, "MoveLeader", MoveLeaderRequest.FromString, unchecked, node.move_leader)
        ),
        PREFIX + b"Downgrade": UnaryMethod(
            read_call(node, "Downgrade", DowngradeRequest.FromString, unchecked, node.downgrade)
        ),
        PREFIX + b"Snapshot": StreamMethod(
            checked(node, lambda stream: TaskCall(stream, "Snapshot", partial(_snapshot, node)), for_learners=True)
        ),
    }


async def _snapshot(node: NodeService, message: bytes, call: TaskCall) -> None:
    """Stream the member's state as a database file, with backpressure."""
    SnapshotRequest.FromString(message)
    async with aclosing(node.snapshot()) as pieces:
        async for piece, left_bytes in pieces:
            response = SnapshotResponse(remaining_bytes=left_bytes, blob=piece, version=STORAGE_VERSION)
            await call.send(response.SerializeToString(), node.responses)
