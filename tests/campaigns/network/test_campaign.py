"""One trial of the network campaign, and its checker; ``make campaign NAME=network`` is the long form."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.campaigns.network.campaign import Outcome
from tests.campaigns.network.faults import FAULTS, Route
from tests.campaigns.network.history import Event, History
from tests.campaigns.network.report import LIMITS, missed_limits
from tests.campaigns.network.topology import missing_requirement

pytestmark = pytest.mark.slow


@pytest.mark.processes
@pytest.mark.timeout(600)
def test_recipes_keep_their_guarantees_and_recover_while_the_leader_is_black_holed() -> None:
    if reason := missing_requirement():
        pytest.skip(reason)
    command = [sys.executable, "-m", "tests.campaigns.network", "--only=leader", "--seconds=0", "--no-limits"]
    root = Path(__file__).parents[3]
    run = subprocess.run(command, cwd=root, capture_output=True, text=True, check=False)
    assert run.returncode == 0, run.stdout + run.stderr
    assert "0 violations" in run.stdout


@pytest.mark.parametrize(
    ("kind", "second", "violation"),
    [
        ("held", (1.5, 3, 6), "overlap"),
        ("term", (3, 4, 5), "does not increase"),
        ("delivery", (3, 3, 6), "stored twice"),
        ("settings", (3, 3, 4), "goes back"),
    ],
)
def test_checker_finds_a_broken_guarantee(kind: str, second: tuple[float, float, int], violation: str) -> None:
    (found,) = History([Event("a", kind, 1, 2, 5), Event("a", kind, *second)], ["a"]).violations()
    assert violation in found


def test_lost_message_and_missed_change_are_lagging_until_they_arrive() -> None:
    events = [Event("a", "publish", 1, 2, text="m"), Event("operator", "set settings", 4, 5, 7)]
    assert {"delivery of m", "settings of a"} <= set(History(events, ["a"]).lagging(3))
    events += [Event("a", "delivery", 8, 8, text="m"), Event("a", "settings", 9, 9, 8)]
    history = History(events, ["a"])
    assert not {"delivery of m", "settings of a"} & set(history.lagging(3))
    assert history.disturbances(3, 10) == dict.fromkeys(LIMITS, 0) | {"delivery": 6, "settings": 4}


def test_excused_application_may_lag_but_its_messages_must_arrive() -> None:
    lagging = History([Event("a", "publish", 1, 2, text="m")], ["a", "b"]).lagging(3, excused="a")
    assert {"delivery of m", "lock of b"} <= set(lagging)
    assert "lock of a" not in lagging


def test_limits_apply_only_while_every_application_can_reach_a_healthy_member() -> None:
    outcome = Outcome(dict.fromkeys(LIMITS, 5.0), ["a failed call"], [])
    for fault in FAULTS:
        is_exempt = fault.affects == "all" or fault.route is Route.STRANDED
        assert len(missed_limits(fault, outcome)) == (0 if is_exempt or fault.route.ends_http2 else 3)
        assert len(missed_limits(fault, Outcome(dict.fromkeys(LIMITS, 30.0), [], []))) == (0 if is_exempt else 6)
