"""One round of the outbox campaign, and its checks; ``make campaign NAME=outbox`` is the long form."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.campaigns.outbox.campaign import Campaign
from tests.campaigns.outbox.history import History
from tests.campaigns.outbox.schema import Event
from tests.support.platforms import needs_signals
from tests.support.processes import NodeProcess

pytestmark = pytest.mark.slow

FIRST = Event(id="first", account=1, version=1)
SECOND = Event(id="second", account=1, version=2)
JOB = Event(id="job")
GHOST = Event(id="rolled back")
CORRECT = [FIRST, JOB, SECOND]


@needs_signals
@pytest.mark.processes
@pytest.mark.timeout(600)
def test_every_committed_event_takes_effect_once_and_in_order_under_faults(tmp_path: Path) -> None:
    history = Campaign(tmp_path, seed=1, database="postgresql", store=NodeProcess(), is_short=True).run(seconds=0)
    assert not history.violations(), "\n".join([*history.violations()[:20], str(history), f"logs in {tmp_path}"])
    assert history.is_complete


@pytest.mark.parametrize(
    ("stored", "effects", "checks"),
    [
        (CORRECT, [JOB, FIRST, SECOND], set()),
        ([*CORRECT, FIRST], CORRECT, {"stored twice"}),
        (CORRECT, [*CORRECT, JOB], {"applied twice"}),
        ([SECOND, FIRST, JOB], CORRECT, {"order in the store"}),
        (CORRECT, [SECOND, FIRST, JOB], {"order of the effects"}),
        ([FIRST, SECOND], [FIRST, SECOND], {"never stored", "never applied"}),
        ([*CORRECT, GHOST], [*CORRECT, GHOST], {"stored without a commit", "applied without a commit"}),
    ],
)
def test_each_kind_of_violation_fails_its_check(stored: list[Event], effects: list[Event], checks: set[str]) -> None:
    history = History(stored, {event.id for event in CORRECT}, effects, is_complete=True)
    assert {violation.partition(":")[0] for violation in history.violations()} == checks


def test_event_in_the_second_store_is_a_violation() -> None:
    assert History(diverted=[JOB]).violations() == [f"in the second store: {JOB}"]
