"""A minute of the soak; ``python -m tests.campaigns.soak`` is the long form."""

from __future__ import annotations

import asyncio

import pytest

from tests.campaigns.soak.campaign import Campaign

SECONDS = 40.0
"""How long faults go on; start, judgement and end take another quarter of a minute."""


@pytest.mark.slow
@pytest.mark.processes
def test_a_service_and_its_workers_live_through_faults_with_nothing_lost_or_done_twice() -> None:
    with Campaign(seed=1) as campaign:
        asyncio.run(campaign.run(SECONDS))
    assert len(campaign.record.outages) >= 3, "a leader was killed, and the cluster restarted twice"
