"""Wire errors, split by which side is at fault.

* :class:`PeerFaultError`: the peer violated HTTP/2 or a limit, and the connection ends with a GOAWAY. It never escapes
the state machine: ``receive`` turns it into output and the ``fault`` attribute.
* :class:`StreamFaultError`: the peer violated the protocol on one stream, which is reset; the connection survives.
* :class:`UsageError`: the local caller misused a closed or finished stream.
* :class:`GrpcError`: a client call failed, which need not be a protocol error.
* :class:`ClosedAfterHandshakeError`: the server completed the TLS handshake, and then did not accept the connection.
"""

from __future__ import annotations

from kvserver.wire.frames import ErrorCode


class WireError(Exception):
    """The base class of this package's errors."""


class PeerFaultError(WireError):
    """A connection error: the peer violated the protocol or a limit.

    Args:
        code: the GOAWAY error code.
        message: the reason, which is logged and sent as GOAWAY debug data.
    """

    def __init__(self, code: ErrorCode, message: str) -> None:
        super().__init__(f"{code.name}: {message}")
        self.code = code
        self.message = message


class StreamFaultError(WireError):
    """A stream error: the peer violated the protocol on one stream."""

    def __init__(self, stream_id: int, code: ErrorCode, message: str) -> None:
        super().__init__(f"stream {stream_id}: {code.name}: {message}")
        self.stream_id = stream_id
        self.code = code
        self.message = message


class UsageError(WireError):
    """The local caller attempted an operation that the connection or stream state does not allow."""


class GrpcError(WireError):
    """A gRPC call failed.

    Args:
        code: the gRPC status code.
        message: the status message.
        sent: False if the request certainly never reached the server application, so that a retry is safe.
    """

    def __init__(self, code: int, message: str, *, sent: bool = True) -> None:
        super().__init__(f"code {code}: {message}")
        self.code = code
        self.message = message
        self.sent = sent


class ClosedAfterHandshakeError(ConnectionError):
    """The server speaks TLS, but closed the connection before its HTTP/2 preface.

    kvserver and etcd check revocation lists and allowed names after the handshake, so no TLS alert gives the reason.
    """
