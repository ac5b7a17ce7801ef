"""The overview page: alerts and cluster health."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise

from recipes._runtime.lifecycle import first_of
from recipes.ctl.console.error_pages import requires_sign_in
from recipes.ctl.console.recipe_alerts import NAMESPACES_MAX, summary
from recipes.ctl.console.request_context import Page, RequestContext
from recipes.ctl.inventory.alerts.alert_list import list_alerts
from recipes.ctl.inventory.alerts.monitor import INTERVAL_SECONDS, SAMPLES_MAX
from recipes.errors import RecipeError

EVERY_SECONDS = 0.75
"""The refresh interval. It can be short because the data is in memory."""

PATIENCE_SECONDS = 0.25
"""How long the page still waits for the applications' keys after the cluster may have lost its leader."""

ALERTS_MAX = 50
"""The maximum number of alerts shown, most severe first."""


WIDTH, HEIGHT = 300, 48
"""The size of a sparkline, in SVG units."""


async def show(ctx: RequestContext) -> Page:
    """Show alerts, a summary of the recipes in use, the members and ten minutes of charts."""
    reading = asyncio.create_task(_read(ctx, with_keys=ctx.monitor.leader is not None))
    await first_of(reading, _lose_patience(ctx))
    # A read that started just before an outage would block until its deadline, so `first_of` cancels it when
    # `_lose_patience` returns. In that case, build the page without reading keys.
    return await _read(ctx, with_keys=False) if reading.cancelled() else reading.result()


async def _lose_patience(ctx: RequestContext) -> None:
    await ctx.monitor.in_doubt.wait()
    if ctx.monitor.leader is not None:
        await asyncio.sleep(PATIENCE_SECONDS)


async def _read(ctx: RequestContext, *, with_keys: bool) -> Page:
    monitor = ctx.monitor
    monitor.check()
    live = await ctx.session.live.current() if with_keys else None
    try:
        if live is not None:
            live.check()
    except RecipeError as error:
        # Some servers report their status without a login, so the catalog's error may be the only sign that the user
        # must sign in. Other errors of the catalog are shown as alerts.
        if requires_sign_in(error):
            raise
    found = await list_alerts(ctx.kv, monitor, live, ctx.namespace)
    kept = {} if live is None or live.problem else summary(live.catalog, ctx.namespace)
    is_looking = live is not None and not live.tried.is_set()
    samples = list(monitor.samples)
    seconds = INTERVAL_SECONDS * SAMPLES_MAX
    changes = _rates([(sample.at, sample.revision) for sample in samples])
    answers = [(sample.at, sample.response_seconds) for sample in samples]
    sizes = [(sample.at, float(sample.size_bytes)) for sample in samples]
    statuses = monitor.statuses
    fullest = max(statuses, key=lambda status: status.db_size_bytes, default=None)
    values = {
        "alerts": found,
        "alerts_max": ALERTS_MAX,
        "kept": list(kept.items()),
        "kept_max": NAMESPACES_MAX,
        "is_looking": is_looking,
        "monitor": monitor,
        "leader": monitor.leader,
        "latest": samples[-1] if samples and statuses else None,
        "fullest": fullest,
        "rate": changes[-1][1] if changes else 0.0,
        "newest_index": max((status.raft_index for status in statuses), default=0),
        "changes": _sparkline(changes, seconds, least=10.0),
        "answers": _sparkline(answers, seconds, least=0.005),
        "sizes": _sparkline(sizes, seconds),
    }
    return Page("overview.html", "Overview", values, every=EVERY_SECONDS)


@dataclass(frozen=True, slots=True)
class _Sparkline:
    """A sparkline.

    Attributes:
        points: SVG coordinates in a box of :data:`WIDTH` by :data:`HEIGHT`.
        most: The value at the top edge.
    """

    points: str
    most: float

    def svg(self, label: str) -> str:
        """Return the SVG element.

        Args:
            label: The accessible name. It is not escaped, so never pass text from the store.
        """
        if not self.points:
            return f'<svg viewBox="0 0 {WIDTH} {HEIGHT}" aria-hidden="true"></svg>'
        first, last = self.points.partition(",")[0], self.points.rpartition(" ")[2].partition(",")[0]
        area = f"{first},{HEIGHT} {self.points} {last},{HEIGHT}"
        return (
            f'<svg viewBox="0 0 {WIDTH} {HEIGHT}" preserveAspectRatio="none" role="img" aria-label="{label}">'
            f'<polygon points="{area}"/><polyline points="{self.points}"/></svg>'
        )


def _sparkline(samples: Sequence[tuple[float, float]], seconds: float, *, least: float = 0.0) -> _Sparkline:
    """Return a sparkline with the newest sample at the right edge.

    Args:
        samples: Pairs of time in seconds and value.
        seconds: The width of the time window.
        least: The minimum value of the top edge, which keeps noise near zero flat.

    >>> _sparkline([(0, 0.0), (30, 5.0), (60, 10.0)], 60).points
    '0,47 150,24 300,1'
    """
    if not samples:
        return _Sparkline("", least)
    most = max(least, *(value for _, value in samples)) or 1.0
    end = samples[-1][0]
    points = " ".join(
        f"{WIDTH * (1 - (end - when) / seconds):.0f},{HEIGHT - 1 - value / most * (HEIGHT - 2):.0f}"
        for when, value in samples
        if end - when <= seconds
    )
    return _Sparkline(points, most)


def _rates(samples: Sequence[tuple[float, int]]) -> list[tuple[float, float]]:
    """Return a counter's rate per second between consecutive samples.

    >>> _rates([(0, 10), (2, 30), (4, 30)])
    [(2, 10.0), (4, 0.0)]
    """
    return [
        (after[0], max(0, after[1] - before[1]) / (after[0] - before[0]))
        for before, after in pairwise(samples)
        if after[0] > before[0]
    ]
