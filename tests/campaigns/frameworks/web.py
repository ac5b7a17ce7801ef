"""Two web servers side by side, each with several workers that run the same ``Service``."""

from __future__ import annotations

import json
import os
import signal
import time
import urllib.request
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import pairwise

from recipes.discovery.keys import SERVICES, WORKERS
from recipes.errors import ClientError, is_transient
from recipes.sync import Client
from tests.campaigns.frameworks.apps import TTL
from tests.campaigns.frameworks.harness import APPS, ROOT, Harness
from tests.support.processes import free_port
from tests.support.waiting import until

MAX_REQUESTS = 40
RECORDS = f"{SERVICES}web/"

EXPIRY_SECONDS = 1.0
"""Allowed beyond the TTL, for the server to notice the expiry and the successor to report."""


def uvicorn(harness: Harness) -> str:
    """FastAPI, with the service as its lifespan."""
    command = ["uvicorn", f"{APPS}.asgi:app", f"--limit-max-requests={MAX_REQUESTS}", "--timeout-worker-healthcheck=20"]
    return _run(harness, 4, lambda port: [*command, f"--port={port}"], one_at_a_time=True)


def gunicorn(harness: Harness, workers: int = 4) -> str:
    """Flask, with the service started while each worker loads the application."""
    command = ["gunicorn", f"{APPS}.wsgi:started_app()", f"--max-requests={MAX_REQUESTS}"]
    return _run(harness, workers, lambda port: [*command, f"--bind=127.0.0.1:{port}"])


def preload(harness: Harness) -> str:
    """Flask under ``gunicorn --preload``, with the guide's configuration file."""
    (harness.directory / "shop.py").write_text(f"from {APPS}.wsgi import app, svc\n")
    config = ROOT / "examples" / "frameworks" / "gunicorn.conf.py"
    command = ["gunicorn", "shop:app", "--preload", f"--config={config}", f"--max-requests={MAX_REQUESTS}"]
    return _run(harness, 4, lambda port: [*command, f"--bind=127.0.0.1:{port}"])


def _run(harness: Harness, workers: int, command: Callable[[int], list[str]], *, one_at_a_time: bool = False) -> str:
    with Client(harness.node.endpoint, timeout=30) as kv:
        servers = _Servers(harness, kv, workers, command)
        servers.start_without_cluster()
        first_cron_time = harness.entries("cron")[-1].value
        failovers = [servers.kill_leader() for _ in range(3)]
        # Check for missed cron runs only up to here, because the later steps restart all workers together.
        last_cron_time = harness.entries("cron")[-1].value
        servers.reload()
        servers.recycle_workers(one_at_a_time)
        servers.survive_outage()
        servers.terminate()

    runs = Counter(entry.value for entry in harness.entries("cron"))
    assert max(runs.values()) == 1, f"cron times ran twice: {[each for each, count in runs.items() if count > 1]}"
    missed = {first_cron_time + second for second in range(int(last_cron_time - first_cron_time))} - runs.keys()
    assert not missed, f"cron times did not run although workers were up: {sorted(missed)}"
    tokens = [entry.value for entry in harness.entries("leading")]
    assert all(earlier <= later for earlier, later in pairwise(tokens)), "a leader ran after its successor had begun"
    assert max(failovers) <= TTL + EXPIRY_SECONDS, f"a failover took {max(failovers):.1f} s"
    return (
        f"2 x {workers} workers: {len(runs)} cron times ran once; {len(set(tokens))} leaders, never two; killed ones "
        f"replaced in {', '.join(f'{each:.1f}' for each in failovers)} s (TTL {TTL} s); no gap in a record"
    )


class _Servers:
    """The steps of the scenario. Each begins and ends with every worker registered."""

    def __init__(self, harness: Harness, kv: Client, workers: int, command: Callable[[int], list[str]]) -> None:
        self._stage = harness
        self._kv = kv
        self._workers = workers
        self._masters = {
            port: harness.run(*command(port), f"--workers={workers}", PORT=str(port))
            for port in (free_port(), free_port())
        }

    def start_without_cluster(self) -> None:
        for port in self._masters:
            until(lambda port=port: _serves(port), "it does not serve while the cluster is down")
        self._join()

    def survive_outage(self) -> None:
        self._stage.node.kill()
        until(lambda: time.monotonic() - self._stage.entries("leading")[-1].time > 2, "the leader did not step down")
        for port in self._masters:
            _get(port)
        self._join()

    def _join(self) -> None:
        self._stage.node.start()
        self._stage.wait_for_more("leading", 1)
        # Wait for more cron runs than the TTL has seconds, so that the leases from before an outage have expired.
        self._stage.wait_for_more("cron", TTL + 2)
        self._wait_for_workers()

    def kill_leader(self) -> float:
        self._stage.wait_for_more("leading", 5)
        before, leader = self._worker_keys(), self._stage.entries("leading")[-1]
        os.kill(leader.pid, signal.SIGKILL)
        killed = time.monotonic()
        until(lambda: self._stage.entries("leading")[-1].pid != leader.pid, "the leader was not replaced")
        self._wait_for_workers(lambda keys: keys != before)
        return next(each.time for each in self._stage.entries("leading") if each.value > leader.value) - killed

    def reload(self) -> None:
        before = self._worker_keys()
        with self._records_stay_up("SIGHUP"):
            for master in self._masters.values():
                master.send_signal(signal.SIGHUP)
            self._wait_for_workers(before.isdisjoint)

    def recycle_workers(self, one_at_a_time: bool) -> None:
        with self._records_stay_up("max_requests"):
            for port in self._masters:
                pids: set[int] = set()
                while len(pids) < 2 * self._workers + 1:
                    pids.add(_get(port, repeat_if_reset=True))
                    if one_at_a_time:
                        # Pace the requests, because uvicorn checks its request limit only ten times per second.
                        time.sleep(0.05)
                        self._wait_for_workers()
            self._wait_for_workers()

    def terminate(self) -> None:
        for port, master in self._masters.items():
            with self._kv.watch(f"{RECORDS}127.0.0.1:{port}") as changes:
                master.terminate()
                while (change := changes.next(60)).value and json.loads(change.value).get("status", "up") == "up":
                    pass
                assert change.value, "the record was deleted without draining"
                for _ in range(3):
                    _get(port)
            master.wait(60)
            assert self._kv.get(f"{RECORDS}127.0.0.1:{port}") is None, "the record outlived its server"

    def _worker_keys(self) -> set[str]:
        return {each.key for each in self._kv.range(WORKERS, prefix=True)}

    def _wait_for_workers(self, condition: Callable[[set[str]], bool] = bool) -> None:
        def are_registered() -> bool:
            try:
                keys, records = self._worker_keys(), [each.key for each in self._kv.range(RECORDS, prefix=True)]
            except ClientError as error:
                if is_transient(error):
                    return False
                raise
            expected = sorted(f"{RECORDS}127.0.0.1:{port}" for port in self._masters)
            return len(keys) == 2 * self._workers and condition(keys) and records == expected

        until(are_registered, "expected one record per server, shared by all its workers")

    @contextmanager
    def _records_stay_up(self, cause: str) -> Iterator[None]:
        with self._kv.watch(SERVICES, prefix=True) as changes:
            yield
            end = self._kv.put(f"{SERVICES}end", "").revision
            while (change := changes.next(60)).revision < end:
                if change.key.startswith(RECORDS):
                    status = json.loads(change.value).get("status", "up") if change.value else "deleted"
                    assert status == "up", f"{change.key} was {status} during {cause}"


def _get(port: int, *, repeat_if_reset: bool = False) -> int:
    """Return the pid of the worker that responds."""
    try:
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(
            f"http://127.0.0.1:{port}/", timeout=60
        ) as response:
            return int(response.read())
    except ConnectionResetError:
        # uvicorn resets the connections that a worker accepts just before it reaches its request limit.
        if repeat_if_reset:
            return _get(port, repeat_if_reset=True)
        raise


def _serves(port: int) -> bool:
    try:
        return bool(_get(port))
    except OSError:
        return False
