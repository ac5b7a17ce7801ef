"""Serves Tornado handlers on the test's own event loop."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from tornado.httpserver import HTTPServer
from tornado.testing import bind_unused_port
from tornado.web import Application


@asynccontextmanager
async def serving(routes: list[Any]) -> AsyncIterator[str]:
    """Serve the routes during a block, and yield the server's ``HOST:PORT``."""
    listener, port = bind_unused_port()
    server = HTTPServer(Application(routes))
    server.add_sockets([listener])
    try:
        yield f"127.0.0.1:{port}"
    finally:
        server.stop()
        await server.close_all_connections()
