"""``metrics``: a Prometheus exporter for the recipes.

The exporter watches the keys, and recounts a backlog when it changes. A scrape therefore sends no request to the
cluster, and the exporter's memory does not grow with a backlog.
"""

from __future__ import annotations

import asyncio
import socket
from contextlib import ExitStack, suppress

from prometheus_client import CollectorRegistry, generate_latest
from tornado.httpserver import HTTPServer
from tornado.web import Application, RedirectHandler, RequestHandler

from kvserver.metrics import CONTENT_TYPE
from kvserver.system.host_port import join_host_port
from kvserver.system.processes import on_stop_signals, run_server_loop
from kvserver.system.tcp import configure_tcp
from recipes.client.key_ranges import to_bytes
from recipes.ctl.admin.console import cannot_listen, connection_of, listen_address
from recipes.ctl.core.exit_codes import EXIT_ERROR, CommandError
from recipes.ctl.core.invocation import Invocation
from recipes.ctl.inventory.alerts.connection import ClusterAccess
from recipes.ctl.inventory.live.live_catalog import LiveCatalog
from recipes.ctl.inventory.live.metrics import RecipeCollector

POLL_SECONDS = 1.0
"""Poll interval for reporting that the cluster became unreachable or recovered."""


class ScrapeHandler(RequestHandler):
    """Serves ``/metrics``."""

    def get(self) -> None:
        self.set_header("Content-Type", CONTENT_TYPE)
        self.finish(generate_latest(self.settings["registry"]))


def run(invocation: Invocation) -> None:
    """Serve the metrics until Ctrl-C; without ``--listen``, print them once."""
    invocation.expect_words(0, "metrics takes no arguments: use --listen to set the address")
    invocation.read_environment()
    with invocation.background_log(), ExitStack() as stack:
        sockets = []
        if invocation.flags.text("listen"):
            host, port = listen_address(invocation)
            try:
                family = socket.AF_INET6 if ":" in host else socket.AF_INET
                sockets = [stack.enter_context(socket.create_server((host, port), family=family))]
                sockets[0].setblocking(False)
                configure_tcp(sockets[0])
            except OSError as error:
                raise cannot_listen(host, port, error) from None
        if text := run_server_loop(_export(invocation, connection_of(invocation), sockets)):
            invocation.write(text)


async def _export(invocation: Invocation, connection: ClusterAccess, sockets: list[socket.socket]) -> bytes:
    """Serve the metrics on the sockets, or return them if there are no sockets."""
    async with connection.client() as client, asyncio.TaskGroup() as tasks:
        survey = LiveCatalog(client, prefix=to_bytes(invocation.flags.text("namespace")))
        registry = CollectorRegistry()
        registry.register(RecipeCollector(survey))
        following = tasks.create_task(survey.run())
        try:
            if sockets:
                await _serve(invocation, survey, registry, sockets)
                return b""
            await survey.tried.wait()
            if not (problem := survey.problem):
                return generate_latest(registry)
        finally:
            following.cancel()
    raise CommandError(EXIT_ERROR, problem)


async def _serve(
    invocation: Invocation, survey: LiveCatalog, registry: CollectorRegistry, sockets: list[socket.socket]
) -> None:
    stop = asyncio.Event()
    on_stop_signals(lambda _: stop.set(), sigquit=True)
    application = Application(
        [("/metrics", ScrapeHandler), ("/", RedirectHandler, {"url": "metrics", "permanent": False})],
        registry=registry,
        compress_response=True,
        log_function=lambda handler: None,
    )
    server = HTTPServer(application)
    server.add_sockets(sockets)
    host, port = sockets[0].getsockname()[:2]
    invocation.line(f"The metrics are at http://{join_host_port(host, port)}/metrics (Ctrl-C to stop)")
    invocation.stdout.flush()
    is_lost = False
    try:
        while not stop.is_set():
            if survey.tried.is_set() and bool(survey.problem) != is_lost:
                is_lost = not is_lost
                invocation.eprint(f"recipes_up is 0: {survey.problem}" if is_lost else "recipes_up is 1 again")
            with suppress(TimeoutError):
                await asyncio.wait_for(stop.wait(), POLL_SECONDS)
    finally:
        server.stop()
        await server.close_all_connections()
