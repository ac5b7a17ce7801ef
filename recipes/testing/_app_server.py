"""Serves a Tornado or an ASGI application on a free local port, and runs its service at the same time."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager, nullcontext, suppress
from typing import Any, TypeAlias
from unittest.mock import patch

from tornado.httpserver import HTTPServer
from tornado.httputil import HTTPServerConnectionDelegate

from kvserver.system.host_port import join_host_port
from recipes.discovery.own_address import LOOPBACK
from recipes.service.base import BaseService
from recipes.service.service import Service

App: TypeAlias = HTTPServerConnectionDelegate | Callable[[Any, Any, Any], Awaitable[None]]

POLL_SECONDS = 0.01

SHUTDOWN_SECONDS = 5
"""How long an ASGI server waits for the requests in flight when it shuts down."""


@asynccontextmanager
async def serving(service: BaseService[Any], app: App) -> AsyncIterator[str]:
    """Run the server and the service during the block, and yield the server's ``HOST:PORT``."""
    is_tornado = isinstance(app, HTTPServerConnectionDelegate)
    if not is_tornado and not callable(app):
        raise TypeError(f"app={app!r}: pass a tornado.web.Application or an ASGI application")
    if service._runtime.loop is not None:
        raise RuntimeError(f"{service!r} is already running: let the harness start it, or use add_instance()")
    async with AsyncExitStack() as cleanup:
        listener = cleanup.enter_context(socket.create_server((LOOPBACK, 0)))
        listener.setblocking(False)
        if is_tornado:
            await cleanup.enter_async_context(_running(service))
            await cleanup.enter_async_context(_tornado_server(app, listener))
        else:
            await cleanup.enter_async_context(_asgi_server(app, listener))
            # Start the service here only if the application's lifespan has not already started it.
            if service._runtime.loop is None:
                await cleanup.enter_async_context(_running(service))
        yield join_host_port(LOOPBACK, listener.getsockname()[1])


@asynccontextmanager
async def _running(service: Any) -> AsyncIterator[None]:
    if isinstance(service, Service):
        async with service:
            yield
        return
    await asyncio.to_thread(service.start)
    try:
        yield
    finally:
        await asyncio.to_thread(service.stop)


@asynccontextmanager
async def _tornado_server(app: Any, listener: socket.socket) -> AsyncIterator[None]:
    server = HTTPServer(app)
    server.add_socket(listener)
    try:
        yield
    finally:
        server.stop()
        await server.close_all_connections()


@asynccontextmanager
async def _asgi_server(app: Any, listener: socket.socket) -> AsyncIterator[None]:
    try:
        import uvicorn
    except ImportError:
        raise ImportError("the harness serves an ASGI application with uvicorn: pip install uvicorn") from None
    server = uvicorn.Server(uvicorn.Config(app, log_config=None, timeout_graceful_shutdown=SHUTDOWN_SECONDS))

    async def serve() -> None:
        # Disable uvicorn's signal handlers, so that the test runner keeps its own. Suppress the SystemExit that uvicorn
        # raises if the application fails to start; the loop below reports that failure.
        with patch.object(server, "capture_signals", nullcontext), suppress(SystemExit):
            await server.serve([listener])

    task = asyncio.create_task(serve())
    try:
        while not server.started:
            if task.done():
                raise RuntimeError("the ASGI application failed to start: its traceback is in the captured log")
            await asyncio.sleep(POLL_SECONDS)
        yield
    finally:
        server.should_exit = True
        if not server.started:
            task.cancel()
        await asyncio.wait({task})
        if not task.cancelled():
            task.result()
