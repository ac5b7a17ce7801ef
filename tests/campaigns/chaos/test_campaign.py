"""One round of the chaos campaign; ``make campaign NAME=chaos`` is the long form."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.campaigns.chaos.campaign import FEW_WORKERS, Campaign
from tests.campaigns.chaos.planted import BUGS

pytestmark = pytest.mark.slow


@pytest.mark.processes
@pytest.mark.timeout(600)
def test_locks_queues_elections_and_cron_keep_their_guarantees_under_faults(tmp_path: Path) -> None:
    history = Campaign(tmp_path, seed=1, tokens="simple", workers=FEW_WORKERS).run(seconds=0)
    assert not history.violations(), "\n".join([*history.violations()[:20], str(history), f"logs in {tmp_path}"])


@pytest.mark.parametrize("name", BUGS)
def test_each_bug_injected_by_the_chaos_test_patches_code_that_exists(name: str) -> None:
    original, _ = BUGS[name].patch.get_original()
    with BUGS[name].patch as planted:
        assert planted is not original
