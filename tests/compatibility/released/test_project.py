"""The example project of the previous release keeps taking orders while it and its secured cluster are upgraded."""

from __future__ import annotations

import os
import random
import re
import shutil
import sqlite3
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any

import httpx
import pytest

from tests.compatibility.released.checkout import KVCTL, LATEST, ROOT, checkout, server
from tests.kvserver.cluster.machines import Machines, exported
from tests.support.clusters import OURS
from tests.support.processes import free_port
from tests.support.waiting import SECONDS_MAX, until

pytestmark = [pytest.mark.release, pytest.mark.processes, pytest.mark.slow]

KINDS = ("pricing", "web", "worker")
"""The order of the upgrade."""


class Shop:
    """The project's processes, each with the certificate and the role of its service.

    Attributes:
        orders: The response to each order that was acknowledged.
        logs: The log file of each process, in the order of their starts.
    """

    def __init__(self, directory: Path, machines: Machines, stack: ExitStack) -> None:
        self.orders: list[dict[str, Any]] = []
        self.logs: list[Path] = []
        self._directory = shutil.copytree(checkout(LATEST, "examples") / "examples/project", directory / "project")
        self._stack = stack
        self._endpoints = ",".join(machine.client_url for machine in machines)
        self._logins = {"root": machines["m1"].admin_env()}
        self._running: dict[str, subprocess.Popen[bytes]] = {}
        self._web_url = ""
        self._requesting = threading.Lock()

    def _environment(self, release: Path, user: str) -> dict[str, str]:
        return {**os.environ, **self._logins[user], "ETCDCTL_ENDPOINTS": self._endpoints, "PYTHONPATH": str(release)}

    def _run(self, release: Path, *command: str) -> str:
        environment = self._environment(release, "root")
        return subprocess.check_output(command, cwd=self._directory, env=environment, text=True, timeout=SECONDS_MAX)

    def kvctl(self, release: Path, arguments: str) -> str:
        return self._run(release, *KVCTL, *arguments.split())

    def set_up(self, release: Path) -> None:
        """Create the tables, users, roles and prices with the tools of a release, as its guides do."""
        self._run(release, sys.executable, "-m", "alembic", "upgrade", "head")
        self.kvctl(release, "role grant-service shop shop.web:svc --publish orders --write locks/")
        self.kvctl(release, "role grant-service pricing pricing:svc")
        for user in ("root", "shop", "pricing"):
            self.kvctl(release, f"user add {user} --no-password")
            self.kvctl(release, f"user grant-role {user} {user}")
        for user in ("shop", "pricing"):
            self._logins[user] = exported(self._run(release, sys.executable, "-m", "kvserver", "cert", "client", user))
        self.kvctl(release, "auth enable")
        self.kvctl(release, "config publish config/pricing-git prices.json")

    def deploy(self, kind: str, release: Path) -> None:
        """Start a process, and then stop the one that it replaces."""
        port = free_port()
        uvicorn = (sys.executable, "-m", "uvicorn", f"--port={port}", "--no-access-log")
        user, command, ready = {
            "pricing": ("pricing", (*uvicorn, "pricing:app"), "Uvicorn running"),
            "worker": ("shop", (*KVCTL, "serve", "shop.service:svc"), "service shop runs"),
            "web": ("shop", (*uvicorn, "shop.web:app"), "Uvicorn running"),
        }[kind]
        log = self._directory / f"{kind}-{len(self.logs)}.log"
        self.logs.append(log)
        environment = {**self._environment(release, user), "PORT": str(port)}
        with log.open("wb") as output:
            process = subprocess.Popen(command, cwd=self._directory, env=environment, stdout=output, stderr=output)
        self._stack.enter_context(process)
        self._stack.callback(process.kill)
        until(lambda: ready in log.read_text(), log.read_text)
        # A new instance gets no calls until its first health check has passed, so the old one has to serve until then.
        if kind == "pricing":
            until(lambda: re.search(rf":{port}\b.*\bup\b", self.kvctl(release, "services pricing")))
        if kind == "web":
            with self._requesting:
                self._web_url = f"http://127.0.0.1:{port}"
        if (replaced := self._running.get(kind)) is not None:
            replaced.terminate()
            replaced.wait(SECONDS_MAX)
        self._running[kind] = process

    def _place_orders(self, over: threading.Event) -> None:
        customers = random.Random(1)
        with httpx.Client(timeout=SECONDS_MAX, trust_env=False) as http:
            while not over.wait(0.2):
                customer = f"customer-{customers.randrange(5)}"
                cart = {"customer": customer, "item": "book"}
                with self._requesting:
                    response = http.put(f"{self._web_url}/orders/{len(self.orders)}", json=cart)
                    self.orders.append(response.raise_for_status().json())
                    http.get(f"{self._web_url}/statements/{customer}").raise_for_status()

    @contextmanager
    def taking_orders(self) -> Iterator[None]:
        """Place orders in the background. The block fails if any request does."""
        over = threading.Event()
        with ThreadPoolExecutor(1) as pool:
            customer = pool.submit(self._place_orders, over)
            try:
                yield
            finally:
                over.set()
                customer.result()

    def sell_at_a_new_price(self, release: Path) -> None:
        """Change a setting, and wait until an order has used it and its receipt was sent."""
        cents = 2000 + 100 * len(self.orders)
        self.kvctl(release, f"config set config/pricing cents.book={cents}")
        until(lambda: self.receipts() & {order["id"] for order in self.orders if order["cents"] == cents})

    def receipts(self) -> set[str]:
        return {order for log in self.logs for order in re.findall(r"receipt for order (\d+) sent", log.read_text())}

    def points(self) -> dict[str, int]:
        with closing(sqlite3.connect(self._directory / "shop.db", timeout=SECONDS_MAX)) as database:
            return dict(database.execute("SELECT customer, points FROM accounts"))


def warnings_in(log: Path) -> list[str]:
    """Return all lines but the routine ones, because the pricing service logs its warnings without a level."""
    routine = r"(\S+ \S+ )?INFO\b|receipt for order"
    return [line for line in log.read_text().splitlines() if not re.match(routine, line)]


@pytest.mark.timeout(900)
def test_released_project_loses_no_order_and_logs_no_warning_in_an_upgrade_and_a_rollback(tmp_path: Path) -> None:
    old = checkout(LATEST)
    machines = Machines(tmp_path)
    for machine in machines:
        machine.program = server(LATEST)

    def restart(name: str, program: tuple[str, ...]) -> None:
        machines[name].stop()
        machines[name].program = program
        machines[name].start()

    with machines, ExitStack() as stack:
        shop = Shop(tmp_path, machines, stack)
        shop.set_up(old)
        for kind in KINDS:
            shop.deploy(kind, old)

        with shop.taking_orders():
            shop.sell_at_a_new_price(old)
            for member, kind in zip(("m1", "m2", "m3"), KINDS, strict=True):
                shop.deploy(kind, ROOT)
                restart(member, OURS)
                shop.sell_at_a_new_price(ROOT)
            restart("m1", server(LATEST))
            shop.deploy("worker", old)
            shop.sell_at_a_new_price(old)

        points: Counter[str] = Counter()
        for order in shop.orders:
            points[order["customer"]] += order["cents"] // 100
        until(lambda: shop.points() == points, lambda: f"the points are {shop.points()} instead of {points}")
        until(lambda: shop.receipts() == {order["id"] for order in shop.orders}, "a job was lost")

    assert [line for log in shop.logs for line in warnings_in(log)] == []
