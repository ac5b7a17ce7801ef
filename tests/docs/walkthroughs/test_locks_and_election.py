"""The tutorials on locks and leader election print what they show."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.docs.walkthroughs.walkthrough import MARKS, both_forms, follow

pytestmark = MARKS


@both_forms
@pytest.mark.only_warnings("lost lock 'locks/accounts/ada'")
def test_locks_tutorial(tmp_path: Path, form: str) -> None:
    follow("tutorials/locks.md", tmp_path, form)


@both_forms
def test_leader_election_tutorial(tmp_path: Path, form: str) -> None:
    follow("tutorials/leader-election.md", tmp_path, form)
