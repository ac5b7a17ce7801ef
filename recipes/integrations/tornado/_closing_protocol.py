"""Tornado's WebSocket protocol, changed so that the close code of a failed callback reaches the browser.

Tornado drops the connection after an exception. If messages are unread, that causes a TCP reset, which a browser
reports as 1006. Tornado 6.5 also mistakes a ``ValueError`` from an async callback for a bad handshake, and sends no
close code at all.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from tornado.gen import convert_yielded
from tornado.websocket import WebSocketHandler, WebSocketProtocol13

INTERNAL_ERROR = 1011
"""The WebSocket close code for a failure that a reconnection is unlikely to cure."""


class ClosingProtocol(WebSocketProtocol13):
    """A protocol that discards further messages and completes the closing handshake after a callback has raised.

    Tornado gives the browser five seconds to answer a close frame.
    """

    _has_failed = False

    async def accept_connection(self, handler: WebSocketHandler) -> None:
        # Wrap `open` separately, because Tornado calls it directly and not through `_run_callback`.
        vars(handler)["open"] = partial(self._call, handler.open)
        try:
            await super().accept_connection(handler)
        finally:
            del vars(handler)["open"]

    async def _receive_frame_loop(self) -> None:
        # If `open` has raised, mark `on_close` as already called, so that it is skipped, as with Tornado's own
        # protocol. `on_close` may rely on state that `open` sets up.
        if self._has_failed and isinstance(self.handler, WebSocketHandler):
            self.handler._on_close_called = True
        await super()._receive_frame_loop()

    def _run_callback(self, callback: Callable[..., Any], *args: Any, **kwargs: Any) -> asyncio.Future[Any] | None:
        return None if self._has_failed else super()._run_callback(self._call, callback, *args, **kwargs)

    def _call(self, callback: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Awaitable[None] | None:
        try:
            result = callback(*args, **kwargs)
        except (Exception, asyncio.CancelledError) as error:
            self._fail(error)
            return None
        return None if result is None else self._wait_for(result)

    async def _wait_for(self, result: Any) -> None:
        try:
            await (result if inspect.isawaitable(result) else convert_yielded(result))
        except Exception as error:
            self._fail(error)
        except asyncio.CancelledError as error:
            task = asyncio.current_task()
            if task is None or task.cancelling():
                raise
            # This task was not cancelled, so the callback has awaited another task that was. Treat that as a failure of
            # the callback.
            self._fail(error)

    def _fail(self, error: BaseException) -> None:
        self._has_failed = True
        self.handler.log_exception(type(error), error, error.__traceback__)
        # This call has no effect if `log_exception` has already sent a close code.
        self.close(INTERNAL_ERROR)
