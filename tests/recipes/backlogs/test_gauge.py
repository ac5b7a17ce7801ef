"""When a producer has to ask the store for its space again."""

from __future__ import annotations

from unittest.mock import AsyncMock

import pytest

from recipes._core.backlogs import gauge
from recipes._core.backlogs.gauge import STALE_SECONDS, Gauge
from recipes._core.store_quota import StoreSpace

EMPTY = StoreSpace(quota=1_600_000, revision=7)
CREDIT = 80_000
LEAST_CREDIT = 2_000


@pytest.mark.parametrize(
    ("unchecked", "cost", "is_spent"), [(0, 100, False), (0, 101, True), (99, 100, False), (100, 1, True)]
)
def test_new_producer_has_only_its_first_credit(unchecked: int, cost: int, is_spent: bool) -> None:
    new = Gauge()
    new.unchecked = unchecked
    assert new.is_spent(cost, first_credit=100) == is_spent


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("seconds", "unchecked", "revisions", "is_spent"),
    [
        (0, CREDIT - 1, 0, False),
        (0, CREDIT, 0, True),
        (0, 0, 80, False),
        (0, 0, 81, True),
        (STALE_SECONDS - 1, LEAST_CREDIT, 0, False),
        (STALE_SECONDS, LEAST_CREDIT - 1, 0, False),
        (STALE_SECONDS, LEAST_CREDIT, 0, True),
    ],
)
async def test_credit_is_spent_by_own_writes_by_other_writes_and_by_time(
    monkeypatch: pytest.MonkeyPatch, seconds: float, unchecked: int, revisions: int, is_spent: bool
) -> None:
    monkeypatch.setattr(gauge, "store_space", AsyncMock(return_value=EMPTY))
    monkeypatch.setattr(gauge, "now", lambda: 500)
    asked = Gauge()
    await asked.ask(AsyncMock())
    monkeypatch.setattr(gauge, "now", lambda: 500 + seconds)
    asked.unchecked = unchecked
    asked.revision += revisions
    assert asked.is_spent(1000) == is_spent
