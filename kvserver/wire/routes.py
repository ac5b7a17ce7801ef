"""A server's method table and per-method call counters.

Hot path: a :class:`Route` counts every call. Not here: connection state.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from kvserver.errors import Code
from kvserver.wire.handlers import StreamMethod, UnaryMethod

CALLERS_COUNTED_MAX = 32
"""The most callers with separate counters, so that clients cannot grow the server's memory."""


class Route:
    """A server method and its counters. Hot path: the ``_streams`` entry of a fast-path unary call."""

    __slots__ = (
        "caller",
        "endless",
        "factory",
        "failed",
        "handler",
        "messages_received",
        "messages_sent",
        "ok",
        "path",
        "urgent",
    )

    def __init__(self, path: bytes, method: UnaryMethod | StreamMethod | None, caller: bytes = b"") -> None:
        self.path = path
        self.caller = caller
        """The caller whose calls are counted here; empty for all callers without separate counters."""
        self.handler = method.handler if isinstance(method, UnaryMethod) else None
        self.factory = method.factory if isinstance(method, StreamMethod) else None
        self.endless = isinstance(method, StreamMethod) and method.endless
        self.urgent = isinstance(method, StreamMethod) and method.urgent
        self.ok = 0
        """Calls that ended with status OK."""
        self.failed: dict[int, int] = {}
        """Failed calls by status code; a client disconnect counts as CANCELLED."""
        self.messages_received = 0
        self.messages_sent = 0
        """Counted for streaming calls only; unary message counts follow from the call counts."""

    def count(self, code: int) -> None:
        """Count a call that ended with ``code``."""
        if code:
            self.failed[code] = self.failed.get(code, 0) + 1
        else:
            self.ok += 1


class Routes:
    """A server's methods by path, built once and shared by its connections.

    Args:
        methods: the handlers.
        caller_header: a header whose values get separate routes, and so separate counters at no cost per call.
    """

    __slots__ = ("_by_path", "_caller_header", "_callers", "_methods", "_services", "unknown")

    def __init__(self, methods: Mapping[bytes, UnaryMethod | StreamMethod], caller_header: bytes = b"") -> None:
        self._methods = methods
        self._by_path = {path: Route(path, method) for path, method in methods.items()}
        self._caller_header = caller_header
        self._callers: dict[bytes, dict[bytes, Route]] = {}
        self._services = {path[1:].rpartition(b"/")[0] for path in methods}
        self.unknown = Route(b"unknown/unknown", None)
        """Counts calls to unknown methods."""

    def __iter__(self) -> Iterator[Route]:
        yield from self._by_path.values()
        for routes in self._callers.values():
            yield from routes.values()
        yield self.unknown

    def get(self, path: bytes, metadata: Mapping[bytes, bytes]) -> Route | None:
        """Return the route for this exact path and caller, or None if the method is unknown."""
        caller = metadata.get(self._caller_header, b"") if self._caller_header else b""
        route = self._by_path.get(path)
        if not caller or route is None:
            return route
        if caller not in self._callers and len(self._callers) >= CALLERS_COUNTED_MAX:
            return route
        routes = self._callers.setdefault(caller, {})
        if path not in routes:
            routes[path] = Route(path, self._methods[path], caller)
        return routes[path]

    def rejection(self, path: bytes) -> tuple[int, str]:
        """Return grpc-go's status code and message for an unknown path."""
        text = path.decode("utf-8", "backslashreplace")
        service, slash, method = text[1:].rpartition("/")
        if not text.startswith("/") or not slash:
            return Code.UNIMPLEMENTED, f'malformed method name: "{text}"'
        if service.encode() in self._services:
            return Code.UNIMPLEMENTED, f"unknown method {method} for service {service}"
        return Code.UNIMPLEMENTED, f"unknown service {service}"
