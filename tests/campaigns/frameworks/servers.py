"""The matrix of application servers: SIGTERM or a reload during a task, and a lifespan that never runs.

docs/how-to/deploy-your-application.md reports these results.

They were measured with uvicorn 0.58, gunicorn 27.0, hypercorn 0.18, granian 2.8, daphne 4.2, Tornado 6.6, waitress 3.0,
Flask 3.1 and Django 5.2.
"""

from __future__ import annotations

import json
import os
import time
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

from recipes.discovery.keys import SERVICES
from recipes.service.keys import PROCESSES
from recipes.sync import Client, Queue
from tests.campaigns.frameworks.harness import APPS, Harness
from tests.support.processes import free_port
from tests.support.waiting import SECONDS_MAX, until

NOT_STARTED = "service shop was not started"
NOT_DELAYED = "SIGTERM cannot be delayed here"

DRAIN_DELAY_SECONDS = 4

WARM_UP_SECONDS = 1
"""Under granian, the service can delay the signal only from a fraction of a second after its start."""

TASK_SECONDS = 10
"""How long the task continues after the signal: beyond the drain delay, and the few seconds that servers wait."""


class Server(NamedTuple):
    """A way to run the application.

    Attributes:
        command: What follows ``python -m``.
        processes: How many processes run the service.
        drains_first: Whether the port stays open while the instance is draining. None if there is no port.
    """

    command: str
    processes: int = 1
    drains_first: bool | None = True


_BIND = "--bind=127.0.0.1:{port}"
_LISTEN = "--host=127.0.0.1 --port={port}"
_GUNICORN = f"gunicorn {_BIND} --workers=2 --timeout=120 --graceful-timeout=120"
_ASYNC = f"{APPS}.async_shop"
_FLASK = f"{APPS}.flask_shop"
_DJANGO = f"{APPS}.django_shop"

SERVERS = {
    "uvicorn": Server(f"uvicorn {_LISTEN} {_ASYNC}:app"),
    "uvicorn-workers": Server(f"uvicorn {_LISTEN} --workers=2 --timeout-worker-healthcheck=60 {_ASYNC}:app", 2),
    "uvicorn-blocking": Server(f"uvicorn {_LISTEN} {_DJANGO}:app", drains_first=False),
    "gunicorn-sync": Server(f"{_GUNICORN} {_FLASK}:app", 2),
    "gunicorn-gthread": Server(f"{_GUNICORN} --worker-class=gthread --threads=4 {_FLASK}:app", 2),
    "gunicorn-gevent": Server(f"{_GUNICORN} --worker-class=gevent {_FLASK}:app", 2),
    "gunicorn-asgi": Server(f"{_GUNICORN} --worker-class=asgi {_ASYNC}:app", 2),
    "gunicorn-uvicorn": Server(f"{_GUNICORN} --worker-class=uvicorn.workers.UvicornWorker {_ASYNC}:app", 2),
    "hypercorn": Server(f"hypercorn {_BIND} --workers=2 {_ASYNC}:app", 2, drains_first=False),
    "hypercorn-no-workers": Server(f"hypercorn {_BIND} --workers=0 {_ASYNC}:app"),
    "granian-asgi": Server(f"granian {_LISTEN} --workers=2 --interface=asgi {_ASYNC}:app", 2),
    "granian-wsgi": Server(f"granian {_LISTEN} --workers=2 --interface=wsgi {_FLASK}:app", 2, drains_first=False),
    "daphne": Server(f"daphne --bind=127.0.0.1 --port={{port}} {_DJANGO}:app", drains_first=False),
    "tornado": Server(f"{APPS}.tornado_shop 1"),
    "tornado-processes": Server(f"{APPS}.tornado_shop 2", 2),
    "waitress": Server(f"waitress {_LISTEN} {_FLASK}:app"),
    "flask": Server(_FLASK),
    "flask-run": Server(f"flask --app={_FLASK} run {_LISTEN}"),
    "runserver": Server(f"{_DJANGO} runserver --noreload 127.0.0.1:{{port}}"),
    "serve-async": Server(f"recipes.ctl serve {_ASYNC}:svc", drains_first=None),
    "serve-blocking": Server(f"recipes.ctl serve {APPS}.blocking_shop:svc", drains_first=None),
}

RELOADERS = {
    "flask": Server(f"{_FLASK} --debug"),
    "flask-run": Server(f"flask --app={_FLASK} run --reload {_LISTEN}"),
    "runserver": Server(f"{_DJANGO} runserver 127.0.0.1:{{port}}"),
    "uvicorn": Server(f"uvicorn {_LISTEN} --reload {_ASYNC}:app"),
    "uvicorn-run": Server(f"{APPS}.uvicorn_reloader"),
    "hypercorn": Server(f"hypercorn {_BIND} --reload {_DJANGO}:app"),
}

WITHOUT_LIFESPAN = {
    "daphne": Server(f"daphne --bind=127.0.0.1 --port={{port}} {_ASYNC}:app"),
    "uvicorn": Server(f"uvicorn {_LISTEN} {_ASYNC}:mounted"),
    "gunicorn": Server(f"{_GUNICORN} --workers=1 --worker-class=asgi {_ASYNC}:mounted"),
    "hypercorn": Server(f"hypercorn {_BIND} {_ASYNC}:mounted"),
    "granian": Server(f"granian {_LISTEN} --interface=asgi {_ASYNC}:mounted"),
}


def terminate(harness: Harness, server: Server, *, timed: bool = True) -> str:
    """SIGTERM during a task: the task finishes once, no other is taken, and every process exits.

    Args:
        timed: Whether to let the task outlast the server's own patience, and to observe the drain delay.
    """
    with _running(harness, server, DRAIN_DELAY_SECONDS if timed else 0) as site:
        until(lambda: len(site.workers()) == server.processes, site.log)
        if server.drains_first is not None:
            until(lambda: site.version() and site.status() == "up", site.log)
        site.queue.put({"number": 1})
        until(lambda: site.runs("began"), site.log)

        if timed:
            time.sleep(WARM_UP_SECONDS)
        site.program.terminate()
        signalled_at = time.monotonic()
        until(lambda: "running" not in site.workers().values() or site.has_exited(), site.log)
        site.queue.put({"number": 2})
        drains_first = site.serves_while_draining() if timed and server.drains_first is not None else None
        if timed:
            time.sleep(max(0, signalled_at + TASK_SECONDS - time.monotonic()))
        site.release()
        until(site.has_exited, site.log)

        assert site.runs("began") == site.runs("finished") == [[1, "old"]], site.log()
        stats = site.queue.stats()
        assert (stats.ready, stats.claimed, stats.delayed, stats.dead) == (1, 0, 0, 0), stats
        assert (site.workers(), site.status()) == ({}, None), "records were left to expire"
        assert "Traceback" not in site.log(), site.log()
        assert NOT_STARTED not in site.log(), site.log()
        if timed:
            assert drains_first is server.drains_first, f"served while draining: {drains_first}"
            assert (NOT_DELAYED in site.log()) == (drains_first is False), site.log()
        return f"the task finished once; exit status {site.program.returncode}; served while draining: {drains_first}"


def reload(harness: Harness, server: Server) -> str:
    """A file changes during a task: the task finishes once, and only the new code runs later calls."""
    with _running(harness, server, 0) as site:
        until(site.version, site.log)
        until(lambda: site.workers() and site.program.pid not in site.workers(), site.log)
        site.queue.put({"number": 0})
        until(lambda: site.runs("began"), site.log)

        def is_reloading() -> bool:
            # Write the file on every poll, because the reloader may not have recorded its earlier modification time
            # yet.
            site.write_version("newer")
            return "running" not in site.workers().values()

        until(is_reloading, site.log)
        site.release()
        until(lambda: site.version() == "newer", site.log)
        for number in range(1, 11):
            site.queue.put({"number": number})
            until(lambda number=number: len(site.runs("finished")) > number, site.log)
        expected = [[0, "old"], *([number, "newer"] for number in range(1, 11))]
        assert site.runs("began") == site.runs("finished") == expected, site.runs("began")
        return "the running task finished once; the new code ran 10 of 10 later calls"


def skip_lifespan(harness: Harness, server: Server) -> str:
    """Nothing starts the service: it says so once, although nothing calls it."""
    with _running(harness, server, 0) as site:
        until(lambda: NOT_STARTED in site.log(), site.log)
        assert site.version() == "old"
        assert site.log().count(NOT_STARTED) == 1, site.log()
        return "warned once"


@contextmanager
def _running(harness: Harness, server: Server, drain_delay: float) -> Iterator[_Site]:
    harness.node.start()
    with Client(harness.node.endpoint, timeout=SECONDS_MAX) as kv:
        yield _Site(harness, kv, server, drain_delay)


class _Site:
    """One server with its application, seen from outside."""

    def __init__(self, harness: Harness, kv: Client, server: Server, drain_delay: float) -> None:
        self._stage = harness
        self._kv = kv
        self._port = free_port()
        self.queue = Queue(kv, "shop.work")
        self.write_version("old")
        self.program = harness.run(
            *server.command.format(port=self._port).split(),
            PORT=str(self._port),
            DRAIN_DELAY=str(drain_delay),
            KVCTL_COMMAND_TIMEOUT="60s",
        )

    def write_version(self, version: str) -> None:
        draft = self._stage.directory / "release.draft"
        draft.write_text(f"VERSION = {version!r}\n")
        draft.replace(self._stage.directory / "release.py")

    def release(self) -> None:
        (self._stage.directory / "released").touch()

    def log(self) -> str:
        return self._stage.log_of(self.program)

    def runs(self, event: str) -> list[object]:
        return [entry.value for entry in self._stage.entries(event)]

    def workers(self) -> dict[int, str]:
        """Return the state of each process that runs handlers, by its pid."""
        records = [json.loads(item.value) for item in self._kv.range(PROCESSES, prefix=True)]
        return {record["pid"]: record["state"] for record in records if "pid" in record}

    def status(self) -> str | None:
        """Return the status of the instance, if it is registered."""
        item = self._kv.range(f"{SERVICES}shop/", prefix=True).first
        return None if item is None else str(json.loads(item.value)["status"])

    def version(self) -> str | None:
        """Return the version of the code that responds on the port, if any does."""
        try:
            with urllib.request.urlopen(f"http://127.0.0.1:{self._port}/", timeout=2) as response:
                return str(response.read().decode())
        except OSError:
            return None

    def serves_while_draining(self) -> bool:
        """Return whether a caller that notices the draining a second late still gets a response."""
        until(lambda: self.status() != "up", self.log)
        time.sleep(1)
        return self.status() == "draining" and self.version() is not None

    def has_exited(self) -> bool:
        """Return whether the server and every process that ran a task are gone."""
        pids = {entry.pid for entry in self._stage.entries("began")}
        return self.program.poll() is not None and not any(map(exists, pids))


def exists(pid: int) -> bool:
    """Return whether a process exists."""
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    return True
