"""The rows as parameters of tests."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.recipes.pairwise.rows import read_rows
from tests.recipes.pairwise.rules import fault_of, refusal_of
from tests.recipes.pairwise.table import Row

ROWS = read_rows()


def _case(row: Row) -> object:
    fault = fault_of(row)
    marks = [] if fault is None else [pytest.mark.xfail(strict=True, reason=fault.reason, raises=fault.raises)]
    return pytest.param(row, id=str(row), marks=marks)


def accepted_rows(is_wanted: Callable[[Row], bool]) -> pytest.MarkDecorator:
    """Run a test with some of the rows that the service accepts."""
    return pytest.mark.parametrize("row", [_case(row) for row in ROWS if refusal_of(row) is None and is_wanted(row)])


def refused_rows(*, at_call: bool) -> pytest.MarkDecorator:
    """Run a test with the rows that the service refuses, either by its start or at the handler's first call."""
    rows = [row for row in ROWS if (refusal := refusal_of(row)) is not None and refusal.at_call == at_call]
    return pytest.mark.parametrize("row", [_case(row) for row in rows])
