"""The Times service, a kvserver extension that maps revisions to wall-clock times."""

from __future__ import annotations

from kvserver.api.calls import read_call, unchecked
from kvserver.node.revision_times import RevisionTimes
from kvserver.node.service import NodeService
from kvserver.proto.times_pb2 import LocateRequest
from kvserver.wire.server import StreamMethod, UnaryMethod


def time_methods(node: NodeService, times: RevisionTimes) -> dict[bytes, UnaryMethod | StreamMethod]:
    """Return the service's methods by path."""
    locate = read_call(node, "Locate", LocateRequest.FromString, unchecked, times.locate)
    return {b"/kvserverpb.Times/Locate": UnaryMethod(locate)}
