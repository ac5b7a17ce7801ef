"""Each way to start a service whose settings cannot be read, and to replace or stop a worker during an outage.

The section "Starting during an outage" of docs/reference/config.md reports these results. uWSGI is tested only if it is
installed. They were measured with the versions that ``servers.py`` names, and with uWSGI 2.0.
"""

from __future__ import annotations

import os
import re
import signal
import socket
import time
import urllib.request
from contextlib import suppress
from http.client import HTTPException
from typing import NamedTuple

from recipes.sync import Client
from tests.campaigns.frameworks.harness import APPS, ROOT, Harness
from tests.campaigns.frameworks.servers import exists
from tests.support.processes import free_port
from tests.support.waiting import SECONDS_MAX, until

SERVE = ("`svc.serve()` or `kvctl serve`", "waits")
TORNADO = ("Tornado's `serve`", "waits, and its port refuses connections")
WORKER = ("a worker of gunicorn, `uvicorn --workers` or granian", "waits, while the other workers serve")
HYPERCORN = ("a worker of hypercorn", "fails, and the server exits")
UWSGI = ("a worker of uWSGI", "fails, but the worker goes on to serve without the service")
SINGLE = ("a server of one process, such as uvicorn, daphne, waitress or aiohttp", "fails, and the server exits")
SCRIPT = ("a script, a management command, Celery or a test", "fails")

ERROR = "The settings at config/shop could not be read. To start during an outage, pass cache="
REQUESTS = 10

FORWARDING_SECONDS = 2
"""How long a master gets to pass a signal on to its workers. uvicorn checks for one twice a second."""


class Way(NamedTuple):
    """A way to start the service.

    Attributes:
        row: Its row in the manual's table.
        command: What follows ``python -m``.
        api: "async" or "blocking".
        processes: How many processes start the service.
    """

    row: tuple[str, str]
    command: str
    api: str = "blocking"
    processes: int = 1


_APP = f"{APPS}.settings_shop"
_BIND = "--bind=127.0.0.1:{port}"
_LISTEN = "--host=127.0.0.1 --port={port}"
_GUNICORN = f"gunicorn {_BIND} --workers=2 --timeout=120 --graceful-timeout=120"
_HOOKED = f"{_GUNICORN} --config={ROOT}/examples/frameworks/gunicorn.conf.py {_APP}:wsgi"
_UVICORN = f"uvicorn {_LISTEN} --workers=2 --timeout-worker-healthcheck=20"
_GRANIAN = f"granian {_LISTEN} --workers=2 --respawn-failed-workers --respawn-interval=0.1"

WAYS = {
    "kvctl-serve": Way(SERVE, f"recipes.ctl serve {_APP}:svc", "async"),
    "command-serve": Way(SERVE, f"{_APP} command serve"),
    "tornado": Way(TORNADO, f"{_APP} tornado 1", "async"),
    "tornado-processes": Way(TORNADO, f"{_APP} tornado 2", "async", 2),
    "gunicorn": Way(WORKER, _HOOKED, processes=2),
    "gunicorn-preload": Way(WORKER, f"{_HOOKED} --preload", processes=2),
    "gunicorn-gthread": Way(WORKER, f"{_GUNICORN} --threads=4 {_APP}:started_wsgi_app", processes=2),
    "gunicorn-gevent": Way(WORKER, f"{_HOOKED} --worker-class=gevent", processes=2),
    "gunicorn-asgi": Way(WORKER, f"{_GUNICORN} --worker-class=asgi {_APP}:asgi_app", "async", 2),
    "gunicorn-asgi-blocking": Way(WORKER, f"{_GUNICORN} --worker-class=asgi {_APP}:started_asgi_app", processes=2),
    "gunicorn-uvicorn": Way(WORKER, f"{_GUNICORN} -k uvicorn.workers.UvicornWorker {_APP}:asgi_app", "async", 2),
    "uvicorn-workers": Way(WORKER, f"{_UVICORN} {_APP}:asgi_app", "async", 2),
    "uvicorn-blocking": Way(WORKER, f"{_UVICORN} {_APP}:started_asgi_app", processes=2),
    "uvicorn-blocking-lifespan": Way(WORKER, f"{_UVICORN} {_APP}:blocking_asgi_app", processes=2),
    "granian-asgi": Way(WORKER, f"{_GRANIAN} --interface=asgi {_APP}:asgi_app", "async", 2),
    "granian-wsgi": Way(WORKER, f"{_GRANIAN} --interface=wsgi {_APP}:started_wsgi_app", processes=2),
    "uwsgi": Way(UWSGI, f"{_APP} uwsgi", processes=2),
    "hypercorn": Way(HYPERCORN, f"hypercorn {_BIND} --workers=2 {_APP}:asgi(svc.lifespan)", "async", 2),
    "uvicorn": Way(SINGLE, f"uvicorn {_LISTEN} {_APP}:asgi_app", "async"),
    "daphne": Way(SINGLE, f"daphne --bind=127.0.0.1 --port={{port}} {_APP}:started_asgi_app"),
    "waitress": Way(SINGLE, f"waitress {_LISTEN} {_APP}:started_wsgi_app"),
    "aiohttp": Way(SINGLE, f"{_APP} aiohttp", "async"),
    "script": Way(SCRIPT, f"{_APP} script"),
    "command": Way(SCRIPT, f"{_APP} command start"),
    "celery": Way(SCRIPT, f"{_APP} celery"),
    "test": Way(SCRIPT, f"pytest -p no:cacheprovider -c /dev/null --noconftest --pyargs {_APP}"),
}


SERVERS = {name: way for name, way in WAYS.items() if way.row not in (SCRIPT, UWSGI)}
"""The ways whose processes all exit if they cannot start. A worker of uWSGI serves anyway."""

MASTERS = {name: way for name, way in SERVERS.items() if way.processes > 1}


def start(harness: Harness, way: Way) -> str:
    """Start the service during an outage. If it waits, end the outage, and replace a process during a second one."""
    site = _Site(harness, way)
    if way.row[1].startswith("fails"):
        site.check_failure()
        if way.processes > 1:
            _store_settings(harness)
            site = _Site(harness, way)
            site.replace_worker()
            site.check_failure()
        return "failed with a clear error"

    until(lambda: len(site.waiting()) >= way.processes, site.log)
    assert way.row != TORNADO or not site.accepts_connections()
    # Freeze the process while its settings are stored. If it read the empty store first, it would correctly start with
    # the default settings.
    os.killpg(site.program.pid, signal.SIGSTOP)
    _store_settings(harness)
    os.killpg(site.program.pid, signal.SIGCONT)
    if way.processes == 1:
        site.wait_until_started()
        harness.kill(site.program)
        harness.node.kill()
        site = _Site(harness, way)
        until(site.waiting, site.log)
    else:
        site.replace_worker()
        waiting = site.check_replacement()
        # A reload sends SIGTERM to a waiting worker too, which must not look like a failed start to the server. granian
        # would take any second exit so soon for a crash loop.
        if "granian" not in way.command:
            os.kill(waiting, signal.SIGTERM)
            site.check_replacement()
    site.program.terminate()
    until(site.has_exited, site.log)
    assert [entry.value for entry in harness.entries("started")] == ["stored"] * way.processes
    return "waited, and SIGTERM ended the wait" + ("; the other worker served" if way.processes > 1 else "")


def signal_during_import(harness: Harness, way: Way, number: int) -> str:
    """Signal the server during an outage, while it imports the application. All of its processes must exit."""
    slow_import = harness.directory / "slow-import"
    slow_import.touch()
    site = _Site(harness, way)
    importers = 1 if way.row == TORNADO or "--preload" in way.command else way.processes
    until(lambda: len(harness.entries("importing")) >= importers, site.log)
    site.program.send_signal(number)
    # Nothing shows that a worker has received the signal. One that gets it late only makes the scenario easier.
    time.sleep(FORWARDING_SECONDS if way.processes > 1 else 0)
    slow_import.unlink()
    return site.check_clean_exit()


def kill_master(harness: Harness, way: Way) -> str:
    """Kill the master while its workers wait for their settings, or are about to fail. They must exit."""
    site = _Site(harness, way)
    if way.row == HYPERCORN:
        until(lambda: len(harness.entries("importing")) >= way.processes, site.log)
    else:
        until(lambda: len(site.waiting()) >= way.processes, site.log)
    site.program.kill()
    return site.check_clean_exit()


def _store_settings(harness: Harness) -> None:
    harness.node.start()
    with Client(harness.node.endpoint, timeout=SECONDS_MAX) as kv:
        kv.put("config/shop", {"greeting": "stored"})


class _Site:
    """One program, seen from outside."""

    def __init__(self, harness: Harness, way: Way) -> None:
        self._harness = harness
        self._way = way
        self._port = free_port()
        self._known: set[int] = set()
        (harness.directory / "shop.py").write_text(f"from {_APP} import svc\n")
        # Hypercorn and uWSGI must also start once while the store is up, and they do not retry. They get a longer
        # timeout, so that a busy machine does not fail that start.
        timeout = "5s" if way.row in (HYPERCORN, UWSGI) else "1s"
        words = way.command.format(port=self._port).split()
        self.program = harness.run(*words, PORT=str(self._port), API=way.api, KVCTL_COMMAND_TIMEOUT=timeout)

    def log(self) -> str:
        return self._harness.log_of(self.program)

    def waiting(self) -> set[int]:
        """Return the processes that have waited for their settings."""
        return set(map(int, re.findall(r"(\d+) service shop waits for its settings at config/shop", self.log())))

    def check_failure(self) -> None:
        until(lambda: ERROR in self.log(), self.log)
        if self._way.row == UWSGI:
            until(lambda: not self._get("/") and "the configuration is not open" in self.log(), self.log)
            self._harness.kill(self.program)
        until(self.has_exited, self.log)
        assert not self.waiting(), self.log()

    def check_clean_exit(self) -> str:
        """Check that every process exits and frees the port, and that a start that waits logs no traceback."""
        pids = {entry.pid for entry in self._harness.entries("importing")}
        until(lambda: self.has_exited() and not any(map(exists, pids)), self.log)
        assert not self.accepts_connections(), self.log()
        assert self._way.row[1].startswith("fails") or "Traceback" not in self.log(), self.log()
        return "every process exited, and the port is free"

    def wait_until_started(self) -> None:
        until(lambda: len(self._harness.entries("started")) == self._way.processes, self.log)
        if self._way.row != SERVE:
            until(lambda: self._get("/") == "stored", self.log)

    def replace_worker(self) -> None:
        """Begin an outage once all workers have started, and make one of them exit."""
        self.wait_until_started()
        self._harness.node.kill()
        self._known = self.waiting()
        self._get("/exit")

    def check_replacement(self) -> int:
        """Check that a new worker waits while another one serves, and return its process ID."""
        until(lambda: self.waiting() - self._known, self.log)
        (pid,) = self.waiting() - self._known
        self._known.add(pid)
        assert [self._get("/") for _ in range(REQUESTS)] == ["stored"] * REQUESTS, self.log()
        return pid

    def accepts_connections(self) -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self._port)) == 0

    def has_exited(self) -> bool:
        """Return whether the program and its waiting workers are gone."""
        return self.program.poll() is not None and not any(map(exists, self.waiting()))

    def _get(self, path: str) -> str | None:
        url = f"http://127.0.0.1:{self._port}{path}"
        with suppress(OSError, HTTPException), urllib.request.urlopen(url, timeout=SECONDS_MAX) as response:
            return str(response.read().decode())
        return None
