"""The Lease service: LeaseGrant, LeaseRevoke, LeaseTimeToLive, LeaseLeases, and the LeaseKeepAlive stream."""

from __future__ import annotations

from functools import lru_cache

from google.protobuf.message import DecodeError

from kvserver.api.calls import decode_error, internal_error, read_call, unchecked, write_call
from kvserver.api.streams import StreamCall, checked
from kvserver.errors import KvError
from kvserver.limits import LEASE_RENEWALS_CACHED
from kvserver.node.core.transport import Result, whole
from kvserver.node.service import NodeService
from kvserver.proto.rpc_pb2 import (
    LeaseGrantRequest,
    LeaseKeepAliveRequest,
    LeaseLeasesRequest,
    LeaseRevokeRequest,
    LeaseTimeToLiveRequest,
)
from kvserver.wire.server import ServerStream, StreamMethod, UnaryMethod

PREFIX = b"/etcdserverpb.Lease/"

_parse_keepalive = LeaseKeepAliveRequest.FromString

_ID_BYTES_MAX = 11
"""The maximum size of a request that contains only an id."""


@lru_cache(LEASE_RENEWALS_CACHED)
def _lease_id(message: bytes) -> int:
    """Return the id in a short LeaseKeepAliveRequest. Cached, because clients resend the same bytes."""
    return _parse_keepalive(message).ID


class KeepAliveCall(StreamCall):
    """A keepalive stream: one response per request, in order for each lease. An unknown lease gets TTL 0.

    Hot: called once per renewal (benchmark ``lease keepalives``).
    """

    __slots__ = ("_half_closed", "_node", "_outstanding", "_renew")

    def __init__(self, node: NodeService, stream: ServerStream) -> None:
        super().__init__(stream)
        self._node = node
        self._renew = node.renew
        self._outstanding = 0
        self._half_closed = False

    def on_message(self, message: bytes, /) -> None:
        try:
            if len(message) <= _ID_BYTES_MAX:
                response = self._renew(_lease_id(message))
                if response is not None:
                    self.stream.send(response)
                    return
            request = _parse_keepalive(message)
            self._outstanding += 1
            self._node.lease_keepalive(request, self._respond)
        except DecodeError as error:
            self.end(decode_error(error, streaming=True))
        except Exception:
            self.end(internal_error("LeaseKeepAlive"))

    def on_half_close(self) -> None:
        self._half_closed = True
        if not self._outstanding:
            self.stream.finish()

    def _respond(self, result: Result) -> None:
        self._outstanding -= 1
        if isinstance(result, KvError):
            self.end(result)
        else:
            self.stream.send(whole(result))
            if self._half_closed and not self._outstanding:
                self.stream.finish()


def methods(node: NodeService) -> dict[bytes, UnaryMethod | StreamMethod]:
    """Return the service's methods by path."""
    return {
        PREFIX + b"LeaseGrant": UnaryMethod(
            write_call(node, "LeaseGrant", LeaseGrantRequest.FromString, unchecked, node.lease_grant)
        ),
        PREFIX + b"LeaseRevoke": UnaryMethod(
            write_call(node, "LeaseRevoke", LeaseRevokeRequest.FromString, unchecked, node.lease_revoke)
        ),
        PREFIX + b"LeaseTimeToLive": UnaryMethod(
            read_call(node, "LeaseTimeToLive", LeaseTimeToLiveRequest.FromString, unchecked, node.lease_time_to_live)
        ),
        PREFIX + b"LeaseLeases": UnaryMethod(
            read_call(node, "LeaseLeases", LeaseLeasesRequest.FromString, unchecked, node.lease_leases)
        ),
        PREFIX + b"LeaseKeepAlive": StreamMethod(
            checked(node, lambda stream: KeepAliveCall(node, stream), is_forwarded=True), endless=True, urgent=True
        ),
    }
