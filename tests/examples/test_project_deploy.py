"""A second release of ``examples/project`` is migrated, planned and deployed on PostgreSQL while orders arrive."""

from __future__ import annotations

import json
import re
import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from itertools import cycle
from pathlib import Path

import httpx
import pytest
from sqlalchemy import Engine, create_engine, text

from recipes.sync import Client, Topic
from tests.examples.project import SECONDS_MAX, SERVICES, Containers, build_image
from tests.support.databases import PostgreSQL
from tests.support.platforms import needs_linux
from tests.support.processes import free_port
from tests.support.waiting import until

pytest.importorskip("psycopg")
pytestmark = [
    pytest.mark.slow,
    pytest.mark.processes,
    needs_linux("the commands of its containers"),
    pytest.mark.only_warnings,
]

CUSTOMERS = ("ada", "bob", "cyd")
POINTS_PER_ORDER = 12
PLAN = ("kvctl", "plan", "shop.service:svc", "-w", "json")
MIGRATION = """
import sqlalchemy as sa
from alembic import op

revision = "0002"
down_revision = "0001"


def upgrade():
    op.add_column("orders", sa.Column("currency", sa.String()))
"""


def edit(path: Path, old: str, new: str) -> None:
    source = path.read_text()
    assert source.count(old) == 1
    path.write_text(source.replace(old, new))


def build_second_release(directory: Path, event_field: str) -> Path:
    """Build a release that adds a currency to the table and to the event."""
    image = build_image(directory)
    (image / "migrations/versions/0002_add_currency.py").write_text(MIGRATION)
    column = 'currency: Mapped[str | None] = mapped_column(default="EUR")'
    edit(image / "shop/models.py", "cents: Mapped[int]\n", f"cents: Mapped[int]\n    {column}\n")
    edit(image / "shop/models.py", "cents: int\n", f"cents: int\n    {event_field}\n")
    return image


class Traffic:
    """Customers behind a load balancer. ``orders`` has the customer of each accepted order."""

    def __init__(self, http: httpx.Client) -> None:
        self.orders: dict[str, str] = {}
        self._http = http
        self._port = 0
        self._in_flight = threading.Lock()

    def route_to(self, port: int) -> None:
        """Switch to an instance once it is ready, and the previous one has no request left."""
        until(lambda: self._is_ready(port), "the API is not ready")
        with self._in_flight:
            self._port = port

    def _is_ready(self, port: int) -> bool:
        try:
            return self._http.get(f"http://127.0.0.1:{port}/health/ready").is_success
        except httpx.ConnectError:
            return False

    def _is_accepted(self, order_id: str, customer: str) -> bool:
        """Only 503 may be retried: pricing is not listed yet, or an overloaded machine has made it time out."""
        cart = {"customer": customer, "item": "book"}
        response = self._http.put(f"http://127.0.0.1:{self._port}/orders/{order_id}", json=cart)
        assert response.status_code in (200, 503), response.text
        return response.is_success

    def order(self, customer: str) -> None:
        """Place an order twice, as a client does that has lost the response."""
        with self._in_flight:
            order_id = str(len(self.orders))
            for _ in range(2):
                until(lambda: self._is_accepted(order_id, customer), "the API keeps responding with 503")
            self.orders[order_id] = customer

    def order_for_everyone(self) -> None:
        for customer in CUSTOMERS:
            self.order(customer)

    @contextmanager
    def flowing(self) -> Iterator[None]:
        """Place orders in the background. They become rarer, so that a slow machine does not get more work."""
        stopping = threading.Event()

        def run() -> None:
            for number, customer in enumerate(cycle(CUSTOMERS)):
                self.order(customer)
                if stopping.wait(0.05 * number):
                    return

        with ThreadPoolExecutor(1) as executor:
            background = executor.submit(run)
            try:
                yield
            finally:
                stopping.set()
            background.result()


@pytest.fixture
def cleanup() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


def rows(engine: Engine, query: str) -> list[tuple[object, ...]]:
    with engine.connect() as connection:
        return [tuple(row) for row in connection.execute(text(query))]


def assert_applied_once(orders: dict[str, str], engine: Engine, containers: Containers) -> None:
    def receipts() -> dict[str, str]:
        return dict(re.findall(r"receipt for order (\d+) sent to (\w+)", containers.output.read_text()))

    # An event's inbox row is committed together with its points, so the points are final once each event has a row.
    until(lambda: len(rows(engine, "SELECT id FROM recipes_inbox")) >= len(orders), "an event was lost")
    points = {customer: count * POINTS_PER_ORDER for customer, count in Counter(orders.values()).items()}
    assert dict(rows(engine, "SELECT customer, points FROM accounts")) == points
    assert dict(rows(engine, "SELECT id, customer FROM orders")) == orders
    # Receipts are sent at least once, so duplicates are ignored here.
    until(lambda: receipts() == orders, "a job was lost")


@pytest.mark.timeout(900)
@pytest.mark.only_warnings("/live failed: timed out")  # An overloaded machine can delay a health check that long.
def test_deploy_under_traffic_loses_no_order_and_applies_none_twice(tmp_path: Path, cleanup: ExitStack) -> None:
    old = build_image(tmp_path / "old")
    incompatible = build_second_release(tmp_path / "incompatible", "currency: str")
    new = build_second_release(tmp_path / "new", 'currency: str = "EUR"')
    database_url = cleanup.enter_context(PostgreSQL()).url()
    engine = create_engine(database_url)
    cleanup.callback(engine.dispose)
    containers = Containers(tmp_path, database_url, cleanup)
    # A reused connection could race with uvicorn, which closes idle ones.
    http = httpx.Client(trust_env=False, timeout=SECONDS_MAX, headers={"Connection": "close"})
    traffic = Traffic(cleanup.enter_context(http))
    old_port, new_port = free_port(), free_port()

    # 1. Start the first release.
    containers.start("store", old, f"--listen-peer-urls=http://127.0.0.1:{free_port()}")
    containers.run(old, SERVICES["migrate"]["command"])
    kv = cleanup.enter_context(Client(containers.endpoint, timeout=SECONDS_MAX))
    # This read also waits until the store is up.
    assert not Topic(kv, "orders").messages()
    containers.run(old, SERVICES["prices"]["command"])
    containers.start("pricing", old, port=free_port())
    old_web = containers.start("web", old, port=old_port)
    old_worker = containers.start("worker", old)
    traffic.route_to(old_port)
    traffic.order_for_everyone()
    assert_applied_once(traffic.orders, engine, containers)

    # 2. Migrate the database, and run the deploy plans. A table lock blocks the subscriber, so that both plans find
    # unhandled events.
    with traffic.flowing():
        containers.run(new, SERVICES["migrate"]["command"])
    with engine.begin() as connection:
        connection.execute(text("LOCK TABLE accounts"))
        traffic.order_for_everyone()
        waiters = "SELECT 1 FROM pg_locks WHERE relation = 'accounts'::regclass AND mode = 'RowShareLock'"
        until(lambda: rows(engine, waiters), "no event has reached the subscriber")
        findings = json.loads(containers.run(incompatible, PLAN, exit_code=7))["findings"]
        assert [each["kind"] for each in findings if each["needs_decision"]] == ["messages_invalid"]
        assert json.loads(containers.run(new, PLAN))["findings"] == []

    # 3. Replace the API and the worker.
    with traffic.flowing():
        containers.start("worker", new)
        containers.start("web", new, port=new_port)
        traffic.route_to(new_port)
    with traffic.flowing():
        old_web.terminate()
        old_worker.terminate()
        assert old_worker.wait(SECONDS_MAX) == 0
        old_web.wait(SECONDS_MAX)
    traffic.order_for_everyone()
    assert_applied_once(traffic.orders, engine, containers)

    # Each order has exactly one event, and both releases have written some.
    events = [message.json() for message in Topic(kv, "orders").messages()]
    published = Counter((event["id"], event.get("currency")) for event in events)
    assert published == Counter(rows(engine, "SELECT id, currency FROM orders"))
    assert {currency for _, currency in published} == {None, "EUR"}
