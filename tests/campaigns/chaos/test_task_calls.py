"""The checkers for debounced and cancelled calls, on good and bad histories."""

from __future__ import annotations

import pytest

from tests.campaigns.chaos.history import Write
from tests.campaigns.chaos.task_calls import ACKNOWLEDGED, DEBOUNCED, EXPORT, INDEX, violations

pytestmark = pytest.mark.slow

CONFIRMED = [(DEBOUNCED, f"k.{version}") for version in (1, 2, 10)]


def journal(*writes: tuple[str, str, int]) -> list[Write]:
    return [
        Write(activity, "async", subject, token, revision) for revision, (activity, subject, token) in enumerate(writes)
    ]


@pytest.mark.parametrize(
    ("writes", "found"),
    [
        ([("indexing", "k.1", 5), (INDEX, "k.1", 5), (INDEX, "k.10", 6)], ""),
        ([(INDEX, "k.10", 5), (INDEX, "k.3", 6)], ""),
        ([(INDEX, "k.2", 5), ("indexing", "k.10", 6)], "the latest call was k.10"),
        ([], "the latest call was k.10"),
        ([(INDEX, "k.2", 5), ("indexing", "k.1", 6), (INDEX, "k.10", 7)], "k.1 ran after k.2"),
        ([("indexing", "k.10", 5), ("indexing", "k.10", 6), (INDEX, "k.10", 5)], "another run was inside"),
    ],
)
def test_chaos_checker_reports_debounced_tasks_that_ran_incorrectly(writes, found: str) -> None:
    assert [found in violation for violation in violations(journal(*writes), CONFIRMED)] == [True] * bool(found)


@pytest.mark.parametrize(("event", "right"), [("removed", 0), ("interrupted", 0), ("not_found", 1), (ACKNOWLEDGED, 1)])
def test_chaos_checker_reports_a_task_whose_run_count_contradicts_its_cancellation_result(
    event: str, right: int
) -> None:
    for times in range(3):
        found = list(violations(journal(*[(EXPORT, "export-1", 5)] * times), [(event, "export-1")]))
        assert len(found) == (times != right)
