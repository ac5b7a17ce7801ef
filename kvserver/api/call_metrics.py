"""Per-method latency histograms for unary calls. They are only recorded with ``--metrics=extensive``."""

from __future__ import annotations

import time
from collections.abc import Mapping

from kvserver.metrics import Histogram, Value
from kvserver.wire.server import RequestHead, Responder, StreamMethod, UnaryHandler, UnaryMethod

BOUNDS = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
"""Prometheus's default buckets, as in etcd."""


class TimedCall:
    """A connection wrapper that records the latency of one call."""

    __slots__ = ("_conn", "_seconds", "_started")

    def __init__(self, conn: Responder, seconds: Histogram) -> None:
        self._conn = conn
        self._seconds = seconds
        self._started = time.monotonic()

    @property
    def peer(self) -> str:
        """The client's address."""
        return self._conn.peer

    def respond(self, stream_id: int, message: bytes) -> None:
        """Send the response."""
        self._seconds.observe(time.monotonic() - self._started)
        self._conn.respond(stream_id, message)

    def respond_in_parts(self, stream_id: int, parts: list[bytes]) -> None:
        """Send a large response in parts."""
        self._seconds.observe(time.monotonic() - self._started)
        self._conn.respond_in_parts(stream_id, parts)

    def fail(self, stream_id: int, code: int, message: str) -> None:
        """Fail the call."""
        self._seconds.observe(time.monotonic() - self._started)
        self._conn.fail(stream_id, code, message)

    def __getattr__(self, name: str) -> object:
        return getattr(self._conn, name)


class CallTimes:
    """The histograms of all unary methods."""

    def __init__(self) -> None:
        self._by_path: dict[bytes, Histogram] = {}

    def timed(self, methods: Mapping[bytes, UnaryMethod | StreamMethod]) -> dict[bytes, UnaryMethod | StreamMethod]:
        """Return the methods, with the unary ones instrumented."""
        return {
            path: UnaryMethod(self._timed(path, method.handler)) if isinstance(method, UnaryMethod) else method
            for path, method in methods.items()
        }

    def _timed(self, path: bytes, handler: UnaryHandler) -> UnaryHandler:
        seconds = self._by_path[path] = Histogram(BOUNDS)

        def handle(conn: Responder, stream_id: int, head: RequestHead, message: bytes) -> None:
            handler(TimedCall(conn, seconds), stream_id, head, message)

        return handle

    def samples(self) -> Mapping[str, Value]:
        """Return the metrics; a source for ``metrics.Metrics``."""
        found: dict[tuple[str, ...], float | Histogram] = {}
        for path, seconds in self._by_path.items():
            service, _, method = path.decode().strip("/").rpartition("/")
            found["unary", service, method] = seconds
        return {"grpc_server_handling_seconds": found}
