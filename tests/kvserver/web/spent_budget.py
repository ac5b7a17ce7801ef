"""A request budget without room. It is not in ``support.py``, because the clock imports the recipes."""

from __future__ import annotations

import pytest

from kvserver.request_budget import RequestBudget, RequestShares, Reservation
from tests.support.clock import Clock


class SpentBudget:
    """A budget whose room for large requests is taken."""

    def __init__(self) -> None:
        self.timer = Clock()
        self.budget = RequestBudget(RequestShares(200_000, 1_000_000), self.timer.call_later)
        self.holder = Reservation(self, pytest.fail, pytest.fail)
        self.budget.update(self.holder, 200_000, 200_000)
        self.budget.complete(self.holder)
