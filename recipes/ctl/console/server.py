"""The console's HTTP server: ``async with Console(connection) as console:``."""

from __future__ import annotations

import asyncio
import secrets
from types import TracebackType
from typing import Self

from tornado.httpserver import HTTPServer
from tornado.netutil import bind_sockets
from tornado.web import Application

from kvserver.system.host_port import join_host_port
from kvserver.system.tcp import configure_tcp
from recipes.ctl.console.handlers import (
    EventsHandler,
    FileHandler,
    MissingHandler,
    PageHandler,
    SignInHandler,
    SignOutHandler,
    SnapshotHandler,
)
from recipes.ctl.console.options import Options
from recipes.ctl.console.pages import ROUTES
from recipes.ctl.console.rendering import FOLDER
from recipes.ctl.console.sessions import SessionStore
from recipes.ctl.inventory.alerts.connection import ClusterAccess

REQUEST_BYTES_MAX = 8 * 1024 * 1024
"""Fits a form with the largest value that the servers accept, URL-encoded."""


class Console:
    """Serves the console on the running event loop.

    Args:
        connection: Settings for connecting to the cluster.
        options: The listen address and access settings.
    """

    def __init__(self, connection: ClusterAccess, options: Options | None = None) -> None:
        self._connection = connection
        self._options = options or Options()
        self._visitors: SessionStore | None = None
        self._server: HTTPServer | None = None
        self.port = self._options.port

    @property
    def url(self) -> str:
        """The console's URL for browsers on this machine."""
        host = {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(self._options.host, self._options.host)
        scheme = "https" if self._options.cert_file else "http"
        return f"{scheme}://{join_host_port(host, self.port)}/"

    def url_with_token(self, *, single_use: bool = False) -> str:
        """Return a URL whose token lets a visitor act with the console's credentials. The console must be running."""
        assert self._visitors is not None
        token = self._visitors.single_use_token if single_use else self._options.token
        return f"{self.url}?token={token}" if self._options.token else self.url

    async def start(self) -> Self:
        """Start listening. Call :meth:`close` afterwards, or use ``async with``.

        Raises:
            OSError: The address cannot be bound.
        """
        if self._server is not None:
            return self
        sockets = bind_sockets(self._options.port, self._options.host)
        for sock in sockets:
            configure_tcp(sock)
        self.port = sockets[0].getsockname()[1]
        self._visitors = SessionStore(self._connection, self._options)
        application = _make_application(self._options, self._visitors, self.port)
        tls = {"certfile": self._options.cert_file, "keyfile": self._options.key_file}
        self._server = HTTPServer(
            application,
            max_body_size=REQUEST_BYTES_MAX,
            # Pass file names instead of an SSL context, so that Tornado reloads the certificate for each connection.
            ssl_options=tls if self._options.cert_file else None,
        )
        try:
            # Start the monitor before accepting requests, or the first pages would report an unreachable cluster.
            await self._visitors.anonymous.monitor.start()
        finally:
            # Add the sockets even after a failure, so that closing the server closes them.
            self._server.add_sockets(sockets)
        return self

    async def close(self) -> None:
        """Stop listening and close the connections to browsers and the cluster."""
        if self._server is not None:
            self._server.stop()
            await self._server.close_all_connections()
        if self._visitors is not None:
            await self._visitors.close()

    async def __aenter__(self) -> Self:
        try:
            return await self.start()
        except BaseException:
            await asyncio.shield(self.close())
            raise

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.close()


def _make_application(options: Options, sessions: SessionStore, port: int) -> Application:
    """Return the Tornado application.

    Args:
        options: Access settings.
        sessions: The session store.
        port: The listening port. Cookie names include it, because browsers share cookies between a host's ports.
    """
    shared = {"options": options, "sessions": sessions}
    prefix = f"console-{port}"
    return Application(
        [
            *((route.path, PageHandler, {**shared, "route": route}) for route in ROUTES),
            ("/events", EventsHandler, {**shared, "routes": {route.path: route for route in ROUTES}}),
            ("/members/snapshot", SnapshotHandler, shared),
            ("/sign-in", SignInHandler, shared),
            ("/sign-out", SignOutHandler, shared),
            ("/static/(.*)", FileHandler, {"path": str(FOLDER / "static")}),
        ],
        default_handler_class=MissingHandler,
        default_handler_args=shared,
        compress_response=True,
        cookie_prefix=prefix,
        cookie_secret=secrets.token_hex(32),
        xsrf_cookies=True,
        xsrf_cookie_name=f"{prefix}-token",
        xsrf_cookie_kwargs={"httponly": True, "samesite": "Lax", "secure": bool(options.cert_file)},
        # Turn off Tornado's access log, because the handlers log their own failures.
        log_function=lambda handler: None,
    )
