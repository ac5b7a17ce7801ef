"""The overview page: alerts and cluster health."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence

from recipes._base.lifecycle import first_of
from recipes.console import charts
from recipes.console.cluster_alerts import Alert, alerts, worst_first
from recipes.console.monitor import INTERVAL_SECONDS, SAMPLES_MAX, MemberState
from recipes.console.recipe_alerts import NAMESPACES_MAX, recipe_alerts, summary
from recipes.console.request_context import Page, RequestContext
from recipes.errors import ClientError
from recipes.inventory import space

EVERY_SECONDS = 0.75
"""The refresh interval. It can be short because the data is in memory."""

ALERTS_MAX = 50
"""The maximum number of alerts shown, most severe first."""


async def show(ctx: RequestContext) -> Page:
    """Show alerts, a summary of the recipes in use, the members and ten minutes of charts."""
    reading = asyncio.create_task(_read(ctx))
    await first_of(reading, ctx.monitor.outage.wait())
    # A read that started just before an outage would block until its deadline. A new read skips the cluster.
    return await _read(ctx) if reading.cancelled() else reading.result()


async def _read(ctx: RequestContext) -> Page:
    monitor = ctx.monitor
    monitor.check()
    readings = await monitor.with_metrics()
    found = alerts(readings, monitor.alarms, monitor.healing)
    kept = {}
    is_looking = False
    if monitor.leader is not None:
        found += await _uncompacted(ctx, readings)
        live = await ctx.session.live.current()
        found = worst_first((*found, *recipe_alerts(live, ctx.namespace, time.time())))
        kept = {} if live.problem else summary(live.catalog, ctx.namespace)
        is_looking = not live.tried.is_set()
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


async def _uncompacted(ctx: RequestContext, readings: Sequence[MemberState]) -> list[Alert]:
    """Return an alert if the history is never compacted, which depends on the leader's settings."""
    for reading in readings:
        if (status := reading.status) is None or not status.is_leader:
            continue
        used = status.db_size_in_use_bytes
        quota = status.db_size_quota_bytes
        report = reading.metrics.space
        if revision := space.overdue_revision(status.revision, used, quota, report, raft_index=status.raft_index):
            try:
                await ctx.kv.range("health", revision=revision, count_only=True, serializable=True)
            except ClientError:  # compacted, or permission denied
                break
            return [Alert("warn", space.NEVER_COMPACTED, space.COMPACTION_ADVICE, "/members")]
    return []
