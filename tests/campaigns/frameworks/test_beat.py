"""The short form of the beat scenario; ``make campaign NAME=frameworks`` is the long form."""

from __future__ import annotations

from pathlib import Path

import pytest

pytest.importorskip("celery")

from tests.campaigns.frameworks.beat import beat
from tests.campaigns.frameworks.harness import running_harness

pytestmark = pytest.mark.slow


@pytest.mark.processes
def test_celery_beat_sends_nothing_twice_across_kills_and_an_outage(tmp_path: Path) -> None:
    with running_harness(tmp_path) as harness:
        beat(harness, rounds=1, skew=False)
