"""The pub/sub scenario with series everywhere. Its scripts are otherwise too small and too slow to get many."""

from __future__ import annotations

from dataclasses import replace

from recipes.pubsub.consumer_group.delivery import series
from recipes.pubsub.consumer_group.shard_state import delivery_window
from tests.campaigns.engine_model.pubsub.script import Release
from tests.campaigns.engine_model.pubsub.simulation import PubSub
from tests.campaigns.engine_model.script import Deploy, Script, Step


class ForcedSeries(PubSub):
    """Every member has one slot and no batches, and each idle shard lends its messages however slow the handler is."""

    @classmethod
    def script_of(cls, seed: int) -> Script:
        script = super().script_of(seed)
        return replace(script, release=_with_series(script.release), steps=tuple(map(_adapt, script.steps)))

    async def set_up(self) -> None:
        delivery_window.DeliveryWindow.suits_series = property(lambda window: window.room > 0)
        delivery_window.SERIES_PER_WINDOW = 2
        series.SERIES_SECONDS = 0.045
        await super().set_up()


def _with_series(release: Release) -> Release:
    return replace(release, batch=None, concurrency=1)


def _adapt(step: Step) -> Step:
    return replace(step, release=_with_series(step.release)) if isinstance(step, Deploy) else step
