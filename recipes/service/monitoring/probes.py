"""Serves ``/livez``, ``/readyz`` and ``/metrics`` on a port and a thread of their own.

The probes therefore respond before the service has started, and while its event loop is blocked. The port has no
authentication, so a probe's response has only fixed words, and never the text of a problem.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from typing import Any, Protocol, Self, TypeVar
from weakref import WeakSet

from prometheus_client import Metric, generate_latest
from tornado.httpserver import HTTPServer
from tornado.iostream import IOStream
from tornado.web import Application, RequestHandler

from kvserver.metrics import CONTENT_TYPE
from recipes._runtime.event_loops.background import temporary_loop
from recipes._runtime.event_loops.concurrency import start_os_thread
from recipes._runtime.event_loops.cross_thread import RemoteCall, post_unless_closed, run_blocking
from recipes._runtime.event_loops.forking import Origin, keep, register_after_fork
from recipes.service.monitoring import metrics
from recipes.service.monitoring.health import Health, Verdicts, verdicts_of
from recipes.service.monitoring.probe_port import listen

T = TypeVar("T")

REQUEST_SECONDS_MAX = 10.0
"""How long a client may take to send its request."""

CLOSE_SECONDS_MAX = 2.0
"""How long the end of ``serve`` waits for the port to close."""


class Subject(Protocol):
    """The source of the probes' results and metrics. Its methods are called on the probes' event loop."""

    async def verdicts(self) -> Verdicts: ...

    async def metrics(self) -> list[Metric]: ...


class OwnProcess:
    """Reports the health and the metrics of a service in this process. Creating it starts recording the metrics."""

    def __init__(self, health: Callable[[], Health]) -> None:
        self._health = health
        metrics.begin_recording()

    async def verdicts(self) -> Verdicts:
        """Return the service's liveness and readiness, without any request."""
        return verdicts_of(self._health())

    async def metrics(self) -> list[Metric]:
        """Collect on another thread, so that a slow collector of the application does not delay the probes."""
        return await call_on_daemon_thread(metrics.collect)


async def call_on_daemon_thread(function: Callable[[], T]) -> T:
    """Like ``asyncio.to_thread``, but a function that hangs does not keep the process from exiting."""
    ended = asyncio.Event()
    call: RemoteCall[T] = RemoteCall(partial(post_unless_closed, asyncio.get_running_loop(), ended.set))
    start_os_thread(partial(call.execute, function), "recipes-probes", daemon=True)
    await ended.wait()
    return call.result()


class ProbeServer:
    """A context manager that serves the probes during its block."""

    def __init__(self, address: int | str, subject: Subject) -> None:
        self._address = address
        routes: list[Any] = [("/(livez|readyz)", _ProbeHandler), ("/metrics", _MetricsHandler)]
        self._app = Application(routes, subject=subject, log_function=lambda _: None)
        self._origin = Origin()
        self._thread = ExitStack()
        self._connections: WeakSet[socket.socket] = WeakSet()

    def __enter__(self) -> Self:
        self._listener = listen(self._address)
        self._loop = self._thread.enter_context(temporary_loop("recipes-probes"))
        register_after_fork(self)
        self._server = run_blocking(self._start(), self._loop)
        return self

    def __exit__(self, *_: object) -> None:
        if self._origin.is_parent:
            return
        with self._thread, suppress(TimeoutError):
            run_blocking(self._stop(), self._loop, CLOSE_SECONDS_MAX)

    def after_fork(self) -> None:
        """Close the port and its connections in a forked child, because the parent serves the probes."""
        keep((self, asyncio.all_tasks(self._loop)))
        for inherited in (self._listener, *self._connections):
            inherited.close()

    async def _start(self) -> HTTPServer:
        # Turn keep-alive off. A child that is forked just as a connection is accepted keeps that connection open. A
        # client that reused it would not notice that this process has closed it.
        server = _TrackingServer(
            self._app,
            no_keep_alive=True,
            idle_connection_timeout=REQUEST_SECONDS_MAX,
            body_timeout=REQUEST_SECONDS_MAX,
            max_body_size=0,
        )
        server.connections = self._connections
        server.add_socket(self._listener)
        return server

    async def _stop(self) -> None:
        self._server.stop()
        await self._server.close_all_connections()


class _TrackingServer(HTTPServer):
    connections: WeakSet[socket.socket]

    def handle_stream(self, stream: IOStream, address: tuple[Any, ...]) -> None:
        self.connections.add(stream.socket)
        super().handle_stream(stream, address)


class _Handler(RequestHandler):
    def set_default_headers(self) -> None:
        self.set_header("Connection", "close")
        self.set_header("Content-Type", CONTENT_TYPE)
        self.clear_header("Server")

    def compute_etag(self) -> None:
        """Disable ETags, so that a probe never gets the status 304."""


class _ProbeHandler(_Handler):
    async def get(self, probe: str) -> None:
        verdicts = await self.settings["subject"].verdicts()
        failure = verdicts.not_live if probe == "livez" else verdicts.not_ready
        self.set_status(503 if failure else 200)
        self.write(f"{failure or 'ok'}\n")

    head = get


class _MetricsHandler(_Handler):
    async def get(self) -> None:
        families = await self.settings["subject"].metrics()
        self.write(generate_latest(metrics.Collector(lambda: families)))
