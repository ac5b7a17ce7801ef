"""The shop's five processes, on kvserver and on genuine etcd."""

from __future__ import annotations

import subprocess
import sys
import textwrap
from collections.abc import Iterator
from pathlib import Path

import pytest

pytest.importorskip("django")
pytest.importorskip("fastapi")

from examples.shop import __main__ as program
from examples.shop.models import Order
from recipes.sync import Queue, Topic
from recipes.testing import EmbeddedNode
from tests.support.etcd import GenuineEtcd
from tests.support.processes import free_port

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.only_warnings, pytest.mark.one_server_suffices]


@pytest.fixture(params=["kvserver", "etcd"])
def shop(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[program.Shop]:
    server = EmbeddedNode() if request.param == "kvserver" else GenuineEtcd(args=["--unsafe-no-fsync"])
    with server, program.Shop(server.endpoint, tmp_path, free_port) as shop:
        yield shop


@pytest.mark.only_warnings("fulfil failed on attempt", "'orders.fulfil' is dead-lettered")
def test_shop_example_orders_survive_failures_and_are_charged_once(
    shop: program.Shop, capsys: pytest.CaptureFixture[str]
) -> None:
    program.tour(shop)
    assert capsys.readouterr().out == textwrap.dedent(program.__doc__.partition("It prints::\n\n")[2])
    events = [message.json(Order) for message in Topic(shop.kv, "order-events").messages()]
    assert [order.status for order in events if order.id == 1] == ["placed", "reserved", "charged", "shipped"]
    assert [order.status for order in events if order.id == 2] == ["placed", "reserved", "charged", "cancelled"]

    # A repeated request neither changes the order nor enqueues it again.
    shop.order(1, "book", until="shipped")
    assert shop.web.delete("/orders/1").json()["status"] == "shipped"
    assert len(Topic(shop.kv, "order-events").messages()) == len(events)

    # Recreate the state that a worker leaves if it dies after the charge but before its checkpoint.
    order = Order(**shop.web.get("/orders/1").json() | {"status": "reserved"})
    shop.kv.put("orders/1", order)
    Queue(shop.kv, "orders.fulfil").put({"order_id": 1}, headers={"request-id": "again"})
    shop.wait_for("the second invoice", lambda: shop.charges()[1][2].endswith("again"))
    shop.wait_for("the invoice of order 3", lambda: shop.charges()[3][2])
    assert shop.charges() == {
        1: (5000, False, "ada paid 50.00, reference again"),
        2: (1700, True, ""),
        3: (1200, False, "ada paid 12.00, reference request-3"),
    }
    assert [item.text for item in shop.kv.range("stock/", prefix=True)] == ["9", "9"]

    shop.kv.put("stock/lamp", "0")
    shop.order(4, "lamp", until="cancelled")
    assert shop.charges()[4] == (0, True, "")

    shop.stop()
    assert {name: process.returncode for name, process in shop.processes.items() if process.returncode > 0} == {}


@pytest.mark.only_warnings("write_invoice failed on attempt", "group 'billing' .* has failed at least")
def test_shop_example_passes_its_own_billing_tests(tmp_path: Path) -> None:
    """They run in another process, because Django's settings are global."""
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", f"--basetemp={tmp_path / 'inner'}"]
    tests = Path(program.__file__).with_name("test_billing.py")
    done = subprocess.run([*command, tests], capture_output=True, text=True, timeout=200, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
