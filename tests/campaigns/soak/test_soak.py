"""A minute of the soak; ``python -m tests.campaigns.soak`` is the long form."""

from __future__ import annotations

import asyncio

import pytest

from tests.campaigns.soak.campaign import Campaign

pytestmark = [pytest.mark.slow, pytest.mark.release]

SECONDS = 40.0
"""How long faults go on; start, judgement and end take another quarter of a minute."""


@pytest.mark.processes
def test_service_survives_faults_without_loss_or_duplicates() -> None:
    with Campaign(seed=1) as campaign:
        asyncio.run(campaign.run(SECONDS))
    assert len(campaign.record.outages) >= 4, "a killed leader, a paused fleet, and two restarts of the cluster"
