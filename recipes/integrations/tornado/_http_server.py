"""An ``HTTPServer`` that can shut down gracefully. Tornado's own closes its port, or else cuts every connection."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any
from weakref import WeakSet

from tornado.httpserver import HTTPServer
from tornado.httputil import HTTPConnection, HTTPHeaders, HTTPMessageDelegate, RequestStartLine, ResponseStartLine
from tornado.web import RequestHandler
from tornado.websocket import WebSocketHandler

from recipes._runtime.lifecycle import first_of

IDLE_SECONDS = 1.0
"""How long an idle connection stays open after the port has closed, because a request may be on its way."""

UNWIND_SECONDS = 1.0
"""How long cancelled handlers and closed WebSockets get to finish after the drain period has ended."""

GOING_AWAY = 1001
"""The WebSocket close code of a server that shuts down (RFC 6455, section 7.4.1)."""


class GracefulServer(HTTPServer):
    """A server that knows its requests in flight and its WebSockets.

    Args:
        is_draining: Returns whether the shutdown has begun. Responses then ask the client to close its connection.
    """

    def initialize(self, *args: Any, is_draining: Callable[[], bool], **options: Any) -> None:  # type: ignore[override]
        super().initialize(*args, **options)
        self._is_draining = is_draining
        # This maps each connection to its current request, or to the next one if it is idle.
        self._requests: dict[Any, _Request] = {}
        self._websockets: WeakSet[WebSocketHandler] = WeakSet()
        self._closes_idle = False
        self._all_closed = asyncio.Event()

    def start_request(self, server_conn: object, request_conn: HTTPConnection) -> HTTPMessageDelegate:
        """Tornado calls this when a connection is new, and whenever it has written a whole response."""
        if self._is_draining():
            self.conn_params.no_keep_alive = True
        request = _Request(super().start_request(server_conn, request_conn))
        self._requests[server_conn] = request
        self._all_closed.clear()
        if self._closes_idle:
            asyncio.get_running_loop().call_soon(self._close_if_idle, server_conn)
        return request

    def on_close(self, server_conn: object) -> None:
        """Tornado calls this when a connection has ended, or has been handed to a WebSocket."""
        super().on_close(server_conn)
        request = self._requests.pop(server_conn, None)
        if request is not None and isinstance(handler := request.handler(), WebSocketHandler):
            self._websockets.add(handler)
        if not self._requests:
            self._all_closed.set()

    async def shut_down(self, time_is_over: Awaitable[object]) -> int:
        """Close the port, finish the requests in flight, and close the WebSockets.

        Args:
            time_is_over: Ends the waiting. The handlers that still run are then cancelled.

        Returns:
            How many handlers were cancelled.
        """
        self.stop()
        self.conn_params.no_keep_alive = True
        await first_of(self._finish(), time_is_over)

        self._close_websockets()
        await _wait_for_handlers(UNWIND_SECONDS)
        unfinished = _handler_tasks()
        for task in unfinished:
            task.cancel()
        await _wait_for_handlers(UNWIND_SECONDS)
        await self.close_all_connections()
        return len(unfinished)

    async def _finish(self) -> None:
        # Yield once, because a connection that was just accepted starts its first request in a new task.
        await asyncio.sleep(0)
        if self._requests:
            with suppress(TimeoutError):
                async with asyncio.timeout(IDLE_SECONDS):
                    await self._all_closed.wait()
            self._closes_idle = True
            for connection in list(self._requests):
                self._close_if_idle(connection)
            await self._all_closed.wait()
        self._close_websockets()
        await _wait_for_handlers(None)

    def _close_if_idle(self, connection: Any) -> None:
        request = self._requests.get(connection)
        if request is not None and not request.has_begun:
            connection.stream.close()

    def _close_websockets(self) -> None:
        for handler in list(self._websockets):
            handler.close(GOING_AWAY, "the server is shutting down")


class _Request(HTTPMessageDelegate):
    """Passes a request on to the application, and notes that it has begun."""

    def __init__(self, delegate: HTTPMessageDelegate) -> None:
        self._delegate = delegate
        self.has_begun = False

    def handler(self) -> object:
        """Return the request's ``RequestHandler``, or None. Each router and proxy adapter wraps the next delegate."""
        delegate: object = self._delegate
        while hasattr(delegate, "delegate"):
            delegate = delegate.delegate
        return getattr(delegate, "handler", None)

    def headers_received(
        self, start_line: RequestStartLine | ResponseStartLine, headers: HTTPHeaders
    ) -> Awaitable[None] | None:
        self.has_begun = True
        return self._delegate.headers_received(start_line, headers)

    def data_received(self, chunk: bytes) -> Awaitable[None] | None:
        return self._delegate.data_received(chunk)

    def finish(self) -> None:
        self._delegate.finish()

    def on_connection_close(self) -> None:
        self._delegate.on_connection_close()


def _handler_tasks() -> list[asyncio.Task[Any]]:
    """Return the tasks of the running request handlers and WebSockets. Tornado keeps no list of them.

    A handler can outlast its connection: its client may have given up, or it may go on after ``finish()``.
    """
    # Match both the original and the current name, because Sentry replaces this method.
    names = {"RequestHandler._execute", RequestHandler._execute.__qualname__}
    return [task for task in asyncio.all_tasks() if getattr(task.get_coro(), "__qualname__", "") in names]


async def _wait_for_handlers(seconds: float | None) -> None:
    if tasks := _handler_tasks():
        await asyncio.wait(tasks, timeout=seconds)
