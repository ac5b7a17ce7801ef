"""The table has every parameter of the decorators, and its rows cover every pair of values."""

from __future__ import annotations

import inspect

import pytest

from recipes import Service
from tests.recipes.pairwise.cases import ROWS
from tests.recipes.pairwise.rows import NOT_WORKING, REFUSED, SLOW, combinations_of, find_row, missing_pairs
from tests.recipes.pairwise.rules import FAULTS, IMPOSSIBLE, REQUIRED, fault_of, matches, refusal_of, when
from tests.recipes.pairwise.table import AXES, DECLARATIONS, LEFT_OUT, LOCKS, OPTIONS

REGENERATE = "run python -m tests.recipes.pairwise.rows"

ACCEPTED = [row for row in ROWS if refusal_of(row) is None]
WORKING = [row for row in ACCEPTED if fault_of(row) is None]


@pytest.mark.parametrize("decorator", LEFT_OUT)
def test_each_parameter_is_in_the_table_or_left_out(decorator):
    parameters = set(inspect.signature(getattr(Service, decorator)).parameters) - {"self"}
    if decorator == "locked":
        varied = {name for arguments in LOCKS.values() for name in arguments}
    else:
        varied = {name for used, arguments in DECLARATIONS.values() if used == decorator for name in arguments}
        varied |= OPTIONS.keys()
    assert parameters - varied - LEFT_OUT[decorator].keys() == set(), "add it to OPTIONS or LEFT_OUT in table.py"
    assert LEFT_OUT[decorator].keys() <= parameters


def test_rows_are_possible():
    for row in ROWS:
        assert all(value in AXES[axis] for axis, value in row.items()), REGENERATE
        assert not any(matches(pattern, row) for pattern in IMPOSSIBLE), REGENERATE


def test_each_value_is_in_a_row():
    assert {one for row in ROWS for one in row.items()} == {(axis, value) for axis in AXES for value in AXES[axis]}


def test_working_rows_cover_each_pair_that_can_work():
    assert missing_pairs(WORKING, NOT_WORKING) == [], REGENERATE


def test_main_suite_covers_each_pair_that_needs_no_other_process():
    quick = [row for row in WORKING if not any(matches(pattern, row) for pattern in SLOW)]
    assert missing_pairs(quick, (*NOT_WORKING, *SLOW)) == [], REGENERATE


def test_each_required_combination_has_a_working_row():
    for wanted in (one for pattern in REQUIRED for one in combinations_of(pattern)):
        assert any(matches(wanted, row) for row in WORKING), REGENERATE


def test_expected_failures_cover_the_remaining_accepted_pairs():
    assert missing_pairs(ACCEPTED, (*IMPOSSIBLE, *REFUSED)) == [], REGENERATE


def test_each_refused_combination_and_each_fault_has_a_row():
    refused = [one for pattern in REFUSED for one in combinations_of(pattern) if find_row(one, IMPOSSIBLE)]
    for pattern in (*refused, *(pattern for fault in FAULTS for pattern in fault.patterns)):
        assert any(matches(pattern, row) for row in ROWS), REGENERATE


def test_search_tells_possible_pairs_from_those_that_a_chain_of_rules_excludes():
    assert find_row(when(declaration="subscription", ending="nack"), NOT_WORKING) is not None
    # A nack needs a delivery, which a broadcast does not have.
    assert find_row(when(declaration="broadcast", ending="nack"), NOT_WORKING) is None
