"""The decision about a scheduled time, as tables."""

import pytest

from recipes.jobs.cron.claim_decision import Action, Latest, Record, Situation, decide

BY_STORE = """
                 EARLIER               SAME   LATER    PREMATURE
    NONE         CLAIM                 LEAVE  LEAVE    READ_AGAIN
    MISSED       DELETE_MISSED_RECORD  LEAVE  LEAVE    READ_AGAIN
    CLAIMED      LEAVE                 LEAVE  LEAVE    READ_AGAIN
    UNCONFIRMED  ABANDON               CLAIM  ABANDON  READ_AGAIN
"""
"""The action for each record and latest time, for a tracked run that nothing blocks."""


def cells(table):
    columns, *rows = (line.split() for line in table.strip().splitlines())
    return [(row, column, cell) for row, *line in rows for column, cell in zip(columns, line, strict=True)]


@pytest.mark.parametrize("overlap", ["skip", "wait", "allow", None])
@pytest.mark.parametrize(("record", "latest", "action"), cells(BY_STORE))
def test_store_decides_whether_a_time_can_be_claimed(record, latest, action, overlap):
    if overlap is None and record == "UNCONFIRMED" and latest != "PREMATURE":
        action = "RESUME"
    free = Situation(Record[record], Latest[latest], overlap, False, False, False)
    assert decide(free) is Action[action]
    if action != "CLAIM":
        assert decide(Situation(Record[record], Latest[latest], overlap, True, True, True)) is Action[action]


@pytest.mark.parametrize(("record", "latest"), [(Record.NONE, Latest.EARLIER), (Record.UNCONFIRMED, Latest.SAME)])
@pytest.mark.parametrize(
    ("overlap", "has_other_run", "may_wait", "has_waited_too_long", "action"),
    [
        ("allow", True, False, False, Action.CLAIM),
        ("skip", True, False, False, Action.SKIP),
        ("wait", False, True, False, Action.CLAIM),
        ("wait", True, True, False, Action.WAIT),
        ("wait", True, False, False, Action.SKIP),
        ("wait", True, False, True, Action.SKIP),
        ("wait", False, False, True, Action.SKIP),
    ],
)
def test_overlap_decides_about_a_time_that_can_be_claimed(
    record, latest, overlap, has_other_run, may_wait, has_waited_too_long, action
):
    assert decide(Situation(record, latest, overlap, has_other_run, may_wait, has_waited_too_long)) is action


def test_untracked_run_ignores_other_runs():
    assert decide(Situation(Record.NONE, Latest.EARLIER, None, True, False, False)) is Action.CLAIM
