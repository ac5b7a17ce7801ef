"""The standard gRPC health service. It reports on the whole server, not on individual services."""

from __future__ import annotations

from google.protobuf.message import DecodeError

from kvserver.api.calls import decode_error, read_call, unchecked
from kvserver.api.streams import StreamCall
from kvserver.errors import Code, KvError
from kvserver.node.core.transport import Done
from kvserver.node.service import NodeService
from kvserver.proto.health_pb2 import HealthCheckRequest, HealthCheckResponse, HealthListRequest, HealthListResponse
from kvserver.wire.server import StreamMethod, UnaryMethod

PREFIX = b"/grpc.health.v1.Health/"


def check(request: HealthCheckRequest, done: Done) -> None:
    """Respond SERVING for the empty service name, which means the whole server."""
    if request.service:
        done(KvError("unknown service", Code.NOT_FOUND))
    else:
        done(HealthCheckResponse(status=HealthCheckResponse.SERVING).SerializeToString())


def list_statuses(request: HealthListRequest, done: Done) -> None:
    """Respond with the only status, which is that of the whole server."""
    serving = HealthCheckResponse(status=HealthCheckResponse.SERVING)
    done(HealthListResponse(statuses={"": serving}).SerializeToString())


class HealthWatch(StreamCall):
    """A health watch stream. It sends the status once, because the status is constant until the server stops."""

    __slots__ = ()

    def on_message(self, message: bytes, /) -> None:
        try:
            request = HealthCheckRequest.FromString(message)
        except DecodeError as error:
            self.end(decode_error(error, streaming=True))
            return
        status = HealthCheckResponse.SERVICE_UNKNOWN if request.service else HealthCheckResponse.SERVING
        self.stream.send(HealthCheckResponse(status=status).SerializeToString())


def methods(node: NodeService) -> dict[bytes, UnaryMethod | StreamMethod]:
    """Return the service's methods by path."""
    return {
        PREFIX + b"Check": UnaryMethod(read_call(node, "Check", HealthCheckRequest.FromString, unchecked, check)),
        PREFIX + b"List": UnaryMethod(read_call(node, "List", HealthListRequest.FromString, unchecked, list_statuses)),
        PREFIX + b"Watch": StreamMethod(HealthWatch, endless=True),
    }
