"""Starts the shop's five processes with least privilege, and orders while things go wrong.

    python -m examples.shop

With ``SHOP_TRACES=spans.jsonl``, it also records traces in that file. It prints::

    order 1: charged; killing the worker
    order 1: shipped, 50.00 charged
    order 2: cancelled, 17.00 refunded
    free shipping is on for ada
    order 3: shipped, 12.00 charged
    in stock: 9 books, 9 lamps
"""

import os
import socket
import sqlite3
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import httpx

from examples.shop.models import Order, Settings, Status
from recipes.sync import Client, HotConfig, Registry
from recipes.testing import EmbeddedNode

COMMANDS = {
    "orders": "uvicorn examples.shop.orders:app --port {port} --log-level warning",
    "orders-worker": "recipes.ctl serve examples.shop.orders:svc",
    "billing": "gunicorn examples.shop.billing:create_app() --bind {billing} --no-control-socket",
    "billing-worker": "recipes.ctl serve examples.shop.billing:svc",
    "warehouse": "examples.shop.warehouse",
}

# Each service gets what it declares, and the keys and topics that only its code shows.
UNDECLARED = {
    "orders": "--write orders/ --publish order-events --call warehouse",
    "billing": "--write revenue/",
    "warehouse": "--write stock/,parcels/",
}
PASSWORD = "only-for-the-demo"
SETTINGS = Settings(prices={"book": 1200, "lamp": 4500}, shipping_cents=500)


def access_commands() -> list[str]:
    """Return the ``kvctl`` commands that give each service its own user and role."""
    commands = [f"user add root:{PASSWORD}"]
    for name, flags in UNDECLARED.items():
        commands += [
            f"role grant-service {name} examples.shop.{name}:svc {flags}",
            f"user add {name}:{PASSWORD}",
            f"user grant-role {name} {name}",
        ]
    return [*commands, "auth enable"]


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return int(probe.getsockname()[1])


class Shop(ExitStack):
    """The running processes. Their logs and billing's database are in ``directory``."""

    def __init__(self, endpoint: str, directory: Path, ports: Callable[[], int] = free_port):
        super().__init__()
        self.directory, self.port = directory, ports()
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.env = {k: v for k, v in os.environ.items() if not k.startswith(("KVCTL_", "ETCDCTL_"))}
        self.env |= {
            "KVCTL_ENDPOINTS": endpoint,
            "BILLING_ADDRESS": f"127.0.0.1:{ports()}",
            "BILLING_DATABASE": str(directory / "billing.sqlite3"),
            "WAREHOUSE_ADDRESS": f"127.0.0.1:{ports()}",
        }
        for words in access_commands():
            command = [sys.executable, "-m", "recipes.ctl", *words.split(), "--command-timeout=30s"]
            done = subprocess.run(command, env=self.env, capture_output=True, text=True)
            if done.returncode:
                raise RuntimeError(f"kvctl {words}: {done.stderr}")
        self.kv = self.enter_context(Client(endpoint, user="root", password=PASSWORD, timeout=30))
        self.kv.put("config/shop", SETTINGS)
        self.config = self.enter_context(HotConfig(self.kv, "config/shop", model=Settings))
        self.web = self.enter_context(
            httpx.Client(base_url=f"http://127.0.0.1:{self.port}", timeout=30, trust_env=False)
        )
        self.callback(self.stop)

    def open(self) -> None:
        for item in ("book", "lamp"):
            self.kv.put(f"stock/{item}", "10")
        for name in COMMANDS:
            self.start(name)
        registry = Registry(self.kv)
        with registry.discover("billing") as billing, registry.discover("warehouse") as warehouse:
            self.wait_for("the services", lambda: billing.available and warehouse.available)
        self.wait_for("orders", lambda: self.web.get("/orders/0"))

    def start(self, name: str) -> None:
        words = COMMANDS[name].format(port=self.port, billing=self.env["BILLING_ADDRESS"]).split()
        env = self.env | {"KVCTL_USER": f"{name.removesuffix('-worker')}:{PASSWORD}"}
        with (self.directory / f"{name}.log").open("ab") as log:
            command = [sys.executable, "-m", *words]
            self.processes[name] = subprocess.Popen(command, env=env, stdout=log, stderr=log)

    def stop(self) -> None:
        for process in self.processes.values():
            process.terminate()
        for process in self.processes.values():
            process.wait()

    def wait_for(self, what: str, condition: Callable[[], object]) -> None:
        deadline = time.monotonic() + 120
        while time.monotonic() < deadline and all(
            p.poll() is None for p in self.processes.values()
        ):
            with suppress(httpx.ConnectError):
                if condition():
                    return
            time.sleep(0.1)
        logs = "".join(f"\n{log.name}:\n{log.read_text()}" for log in self.directory.glob("*.log"))
        raise RuntimeError(f"gave up waiting for {what}{logs}")

    def order(self, number: int, item: str, country: str = "Norway", *, until: Status) -> None:
        cart = {"user": "ada", "item": item, "country": country}
        headers = {"Request-Id": f"request-{number}"}
        self.web.put(f"/orders/{number}", json=cart, headers=headers).raise_for_status()
        self.wait_for_status(number, until)

    def wait_for_status(self, number: int, status: Status) -> None:
        def has_status() -> bool:
            return Order(**self.web.get(f"/orders/{number}").json()).status == status

        self.wait_for(f"order {number} to be {status}", has_status)

    def charges(self) -> dict[int, tuple[int, bool, str]]:
        """Return the amount, whether it was refunded, and the invoice, by order."""
        with closing(sqlite3.connect(self.env["BILLING_DATABASE"])) as database:
            rows = database.execute("SELECT order_id, cents, refunded, invoice FROM billing_charge")
            return {row[0]: row[1:] for row in rows}


def tour(shop: Shop) -> None:
    def report(number: int) -> None:
        status = shop.web.get(f"/orders/{number}").json()["status"]
        cents, refunded, _ = shop.charges()[number]
        print(
            f"order {number}: {status}, {cents / 100:.2f} {'refunded' if refunded else 'charged'}"
        )

    shop.config.update(packing_seconds=100)
    shop.open()
    shop.order(1, "lamp", until="charged")
    print("order 1: charged; killing the worker")
    shop.processes["orders-worker"].kill()
    shop.processes.pop("orders-worker").wait()
    shop.config.update(packing_seconds=0)
    shop.start("orders-worker")
    shop.wait_for_status(1, "shipped")
    report(1)

    shop.order(2, "book", "Atlantis", until="cancelled")  # shipping fails until it is dead-lettered
    report(2)

    shop.config.update(free_shipping={"enabled": True, "percent": 0, "allow": ["ada"]})
    shop.wait_for("the flag", lambda: shop.web.get("/prices/book?user=ada").json() == 1200)
    print("free shipping is on for ada")
    shop.order(3, "book", until="shipped")
    report(3)

    stock = shop.kv.range("stock/", prefix=True)
    print("in stock:", ", ".join(f"{one.text} {one.key.removeprefix('stock/')}s" for one in stock))


if __name__ == "__main__":
    with (
        EmbeddedNode() as node,
        tempfile.TemporaryDirectory(prefix="shop-") as directory,
        Shop(node.endpoint, Path(directory)) as shop,
    ):
        tour(shop)
