"""What both trials do with the application of ``examples/project``."""

from __future__ import annotations

import json
import re
from collections.abc import Set

from tests.compatibility.foreign.containers.host import Host
from tests.compatibility.foreign.control_plane.api import attempts

PROJECT = "checkout/examples/project"
POINTS_PER_ORDER = 12


def place_order(host: Host, address: str, order: str) -> None:
    """Order a book, without a retry."""
    cart = json.dumps({"customer": "ada", "item": "book"})
    host.run(f"curl --silent --show-error --fail-with-body -X PUT {address}/orders/{order} --json '{cart}'")


def await_receipt(host: Host, logs_command: str, order: str) -> None:
    """Wait until a worker has run the job of an order."""
    for _ in attempts(f"the receipt for order {order}"):
        if order in re.findall(r"receipt for order (\S+) sent to ada", host.run(logs_command)):
            return


def check_statement(host: Host, address: str, orders: Set[str]) -> str:
    """Wait for the points of all orders, and check that none is missing or counted twice; return the outcome."""
    points = POINTS_PER_ORDER * len(orders)
    for _ in attempts(f"{points} points"):
        statement = json.loads(host.run(f"curl --silent --show-error --fail-with-body {address}/statements/ada"))
        assert statement["orders"] == sorted(orders), statement
        if statement["points"] >= points:
            break
    assert statement["points"] == points, statement
    return f"orders so far: {len(orders)}, each credited once"
