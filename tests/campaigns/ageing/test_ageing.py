"""A short run of the ageing campaign, and its judgement."""

from __future__ import annotations

import pytest

from tests.campaigns.ageing.campaign import run
from tests.campaigns.ageing.growth import keeps_growing


@pytest.mark.parametrize(
    ("samples", "is_leak"),
    [
        ([10, 14, 18, 22], True),
        ([10, 50, 50, 50], False),
        ([10, 10, 10, 30], False),
        ([10, 10, 11, 12], False),
        ([10, 10, 10, 10, 10, 40, 10, 80], False),
    ],
)
def test_only_sustained_growth_counts_as_a_leak(samples: list[int], is_leak: bool) -> None:
    assert keeps_growing(samples) == is_leak


@pytest.mark.slow
@pytest.mark.processes
def test_nothing_grows_with_departed_instances_and_names() -> None:
    campaign = run(generations=4, generation_size=3, members=1, seed=7)
    assert len(campaign.samples) == 12
    assert campaign.growing == {}
