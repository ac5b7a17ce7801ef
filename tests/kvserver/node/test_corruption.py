"""Who is corrupt, by the hashes of all."""

from __future__ import annotations

from unittest.mock import AsyncMock

import pytest

from kvserver import limits
from kvserver.node.corruption import UNKNOWN, CorruptionChecks, Hash, find_corrupt
from tests.kvserver.node.cluster import Cluster


@pytest.mark.parametrize(
    ("hashes", "corrupt"),
    [
        ({1: (5, 20, 1)}, set()),
        ({1: (5, 20, 1), 2: (5, 20, 1), 3: (5, 20, 1)}, set()),
        ({1: (5, 20, 1), 2: (6, 20, 1), 3: (5, 20, 1)}, {2}),
        ({1: (5, 20, 1), 2: (6, 20, 1), 3: (7, 20, 1)}, {UNKNOWN}),
        ({1: (5, 20, 1), 2: (6, 20, 1)}, {UNKNOWN}),
        ({1: (5, 20, 1), 2: (6, 20, 1), 3: (5, 20, 1), 4: (7, 20, 1), 5: (5, 20, 1)}, {2, 4}),
        ({1: (5, 20, 1), 2: (5, 19, 1), 3: (5, 20, 1)}, {2}),
        # A hash depends on the compact revision, so only members with the same compact revision are compared.
        ({1: (5, 20, 1), 2: (6, 20, 9), 3: (5, 20, 1)}, set()),
        ({1: (5, 20, 1), 2: (6, 20, 9), 3: (5, 20, 1), 4: (6, 20, 9), 5: (8, 20, 9)}, {5}),
    ],
)
def test_find_corrupt_reports_members_outside_the_majority_hash(hashes: dict[int, Hash], corrupt: set[int]) -> None:
    assert find_corrupt(hashes) == corrupt


@pytest.mark.parametrize(
    ("voters", "learners", "corrupt"),
    [
        # Each letter is one member's state: "g" is good and "b" is bad. Here, the learner has copied the state of a
        # corrupt leader.
        ("bgg", "b", {1, 4}),
        ("bgg", "bb", {1, 4, 5}),
        ("ggg", "b", {4}),
        ("bg", "b", {UNKNOWN}),
        ("g", "b", {UNKNOWN}),
        ("b", "gg", {1}),
    ],
)
def test_corruption_check_lets_learner_hashes_outvote_a_voter_only_if_it_is_the_sole_voter(
    voters: str, learners: str, corrupt: set[int]
) -> None:
    hashes = {member_id: (ord(state), 20, 1) for member_id, state in enumerate(voters + learners, 1)}
    assert find_corrupt(hashes, list(hashes)[len(voters) :]) == corrupt


@pytest.mark.asyncio
async def test_corruption_check_compares_hashes_again_when_a_compaction_left_no_majority(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    leader = Cluster().elect()
    checks = CorruptionChecks(leader.engine, 1)
    rounds = [{1: (4, 20, 1), 2: (6, 20, 9), 3: (5, 20, 9)}, {1: (5, 20, 9), 2: (6, 20, 9), 3: (5, 20, 9)}]
    monkeypatch.setattr(checks, "_collect", AsyncMock(side_effect=rounds))
    monkeypatch.setattr(limits, "CORRUPTION_RETRY_SECONDS", 0)
    assert await checks.check() == {2}
