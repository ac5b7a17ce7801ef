"""One restore of the campaign, and its checks; ``make campaign NAME=restore`` is the long form."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.campaigns.restore.history import Fact, violations
from tests.support.platforms import needs_signals

pytestmark = pytest.mark.slow

ORDERS = [Fact("order", "first", 0), Fact("order", "first", 1)]
RECEIPTS = [order._replace(kind="receipt") for order in ORDERS]
SHIPMENTS = [order._replace(kind="shipment") for order in ORDERS]
CORRECT = [*ORDERS, *RECEIPTS, *reversed(SHIPMENTS), Fact("lock", "first", 7)]


@needs_signals
@pytest.mark.processes
@pytest.mark.timeout(600)
def test_restore_loses_no_order_and_every_worker_resumes(tmp_path: Path) -> None:
    # Import here, because the campaign's application needs `fcntl`, which Windows lacks.
    from tests.campaigns.restore.campaign import Campaign

    outcome = Campaign(tmp_path, seed=1).run(restores=1)
    assert outcome.violations == []
    assert outcome.resent > 0


@pytest.mark.parametrize(
    ("facts", "checks"),
    [
        (CORRECT, []),
        ([*ORDERS, *RECEIPTS, SHIPMENTS[0]], ["never applied"]),
        ([*CORRECT, RECEIPTS[0]], ["applied twice"]),
        ([*ORDERS, *reversed(RECEIPTS), *SHIPMENTS], ["out of order"]),
        ([*CORRECT, Fact("two holders", "leader")], ["two holders"]),
        ([*CORRECT, Fact("lock", "second", 7)], ["token issued twice"]),
    ],
)
def test_each_kind_of_violation_fails_its_check(facts: list[Fact], checks: list[str]) -> None:
    assert [violation.partition(":")[0] for violation in violations(facts)] == checks
