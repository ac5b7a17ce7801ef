"""The overview page: alerts and cluster health."""

from __future__ import annotations

import asyncio

from recipes._runtime.lifecycle import first_of
from recipes.ctl.console import charts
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
    changes = charts.rates([(sample.at, sample.revision) for sample in samples])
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
        "changes": charts.line(changes, seconds, least=10.0),
        "answers": charts.line(answers, seconds, least=0.005),
        "sizes": charts.line(sizes, seconds),
    }
    return Page("overview.html", "Overview", values, every=EVERY_SECONDS)
