"""Billing's handlers, without a worker or a clock: ``pytest examples/shop/test_billing.py``."""

from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from pathlib import Path
from unittest.mock import patch

import pytest
from django.db import OperationalError, connection

from examples.shop.billing import Charge, create_app, report_revenue, svc
from examples.shop.models import Order
from recipes.testing import ServiceHarness

pytest_plugins = ["recipes.testing.plugin"]

ORDER = Order(id=1, user="ada", item="book", country="Norway", cents=1700, status="shipped")


@pytest.fixture
def harness(kv_service: Callable[..., ServiceHarness], tmp_path: Path) -> Iterator[ServiceHarness]:
    connection.settings_dict["NAME"] = tmp_path / "billing.sqlite3"
    harness = kv_service(svc)
    create_app()
    yield harness
    connection.close()


def test_invoice_and_report(harness: ServiceHarness) -> None:
    Charge.objects.create(order_id=1, cents=1700)
    Charge.objects.create(order_id=2, cents=5000, refunded=True)

    svc.publish("order-events", ORDER, headers={"request-id": "r-1"})
    harness.run_until_idle()
    assert Charge.objects.get(order_id=1).invoice == "ada paid 17.00, reference r-1"

    harness.fire(report_revenue, at=datetime(2030, 1, 2, 3, tzinfo=UTC))
    report = svc.client.get("revenue/2030-01-02")
    assert report is not None
    assert report.json() == {"cents": 1700}


def test_invoice_is_written_after_a_long_database_outage(harness: ServiceHarness) -> None:
    Charge.objects.create(order_id=1, cents=1700)
    svc.publish("order-events", ORDER)
    with patch.object(Charge.objects, "filter", side_effect=OperationalError):
        harness.run_until_idle(allow_dead_letters=True)  # stops after some attempts
    harness.run_until_idle()
    assert Charge.objects.get(order_id=1).invoice == "ada paid 17.00, reference none"
