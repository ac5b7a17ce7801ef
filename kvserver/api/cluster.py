"""The Cluster service and kvserver's own Healing service: list and change the members."""

from __future__ import annotations

from collections.abc import Callable

from kvserver.api.calls import Request, read_call, unchecked
from kvserver.errors import Code, KvError
from kvserver.node.core.transport import Done
from kvserver.node.service import NodeService, valid_urls
from kvserver.proto.healing_pb2 import ReportRequest, ResizeRequest
from kvserver.proto.rpc_pb2 import (
    MemberAddRequest,
    MemberListRequest,
    MemberPromoteRequest,
    MemberRemoveRequest,
    MemberUpdateRequest,
)
from kvserver.wire.handlers import RequestHead, Responder, UnaryHandler
from kvserver.wire.server import UnaryMethod

PREFIX = b"/etcdserverpb.Cluster/"
HEALING_PREFIX = b"/kvserverpb.Healing/"


def _check_urls(request: MemberAddRequest) -> None:
    valid_urls(request.peerURLs)


def _change_call(
    node: NodeService,
    name: str,
    parse: Callable[[bytes], Request],
    check: Callable[[Request], object],
    method: Callable[[Request, Done, float | None], None],
) -> UnaryHandler:
    """Build the handler of a membership change. The change is not started after the client's deadline."""

    def handle(conn: Responder, stream_id: int, head: RequestHead, message: bytes) -> None:
        call = read_call(node, name, parse, check, lambda request, done: method(request, done, head.timeout_seconds))
        call(conn, stream_id, head, message)

    return handle


def _reject_new_member(request: MemberAddRequest) -> None:
    raise KvError(
        "an embedded server cannot have other members: restore its backup on a cluster", Code.FAILED_PRECONDITION
    )


def standalone_methods(node: NodeService) -> dict[bytes, UnaryMethod]:
    """Return the methods that differ for a member without a peer port, where a second voter would end the quorum."""
    add = _change_call(node, "MemberAdd", MemberAddRequest.FromString, _reject_new_member, node.member_add)
    return {PREFIX + b"MemberAdd": UnaryMethod(add)}


def methods(node: NodeService) -> dict[bytes, UnaryMethod]:
    """Return the service's methods by path."""
    return {
        PREFIX + b"MemberList": UnaryMethod(
            read_call(node, "MemberList", MemberListRequest.FromString, unchecked, node.member_list)
        ),
        PREFIX + b"MemberAdd": UnaryMethod(
            _change_call(node, "MemberAdd", MemberAddRequest.FromString, _check_urls, node.member_add)
        ),
        PREFIX + b"MemberRemove": UnaryMethod(
            _change_call(node, "MemberRemove", MemberRemoveRequest.FromString, unchecked, node.member_remove)
        ),
        PREFIX + b"MemberUpdate": UnaryMethod(
            _change_call(node, "MemberUpdate", MemberUpdateRequest.FromString, unchecked, node.member_update)
        ),
        PREFIX + b"MemberPromote": UnaryMethod(
            _change_call(node, "MemberPromote", MemberPromoteRequest.FromString, unchecked, node.member_promote)
        ),
        HEALING_PREFIX + b"Report": UnaryMethod(
            read_call(node, "Report", ReportRequest.FromString, unchecked, node.healing_report)
        ),
        HEALING_PREFIX + b"Resize": UnaryMethod(
            read_call(node, "Resize", ResizeRequest.FromString, unchecked, node.resize)
        ),
    }
