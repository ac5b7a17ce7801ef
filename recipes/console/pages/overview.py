"""The first page: how the cluster is, and what needs attention first."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence

from recipes.console import charts
from recipes.console.cluster_alerts import Concern, concerns, worst_first
from recipes.console.monitor import INTERVAL_SECONDS, SAMPLES_MAX, Reading
from recipes.console.recipe_alerts import NAMESPACES_MAX, application_concerns, summary
from recipes.console.request_context import Page, Visit
from recipes.errors import ClientError
from recipes.inventory import space

EVERY_SECONDS = 0.75
"""How soon the page is rendered again. What it shows is in memory."""

CONCERNS_MAX = 50
"""Concerns that are shown, the worst first."""


async def show(visit: Visit) -> Page:
    """Show what needs attention, what applications keep, the members, and the last ten minutes."""
    reading = asyncio.create_task(_read(visit))
    outage = asyncio.create_task(visit.monitor.silence.wait())
    try:
        await asyncio.wait((reading, outage), return_when=asyncio.FIRST_COMPLETED)
    finally:
        reading.cancel()
        outage.cancel()
        await asyncio.wait((reading, outage))
    # A read that began just before an outage would wait for its deadline; the next one asks the cluster nothing.
    return await _read(visit) if reading.cancelled() else reading.result()


async def _read(visit: Visit) -> Page:
    monitor = visit.monitor
    monitor.check()
    readings = await monitor.with_upkeep()
    found = concerns(readings, monitor.alarms, monitor.healing)
    kept, is_looking = {}, False
    if monitor.leader is not None:
        found += await _uncompacted(visit, readings)
        survey = await visit.visitor.survey.current()
        found = worst_first((*found, *application_concerns(survey, visit.namespace, time.time())))
        kept = {} if survey.problem else summary(survey.catalog, visit.namespace)
        is_looking = not survey.tried.is_set()
    samples = list(monitor.samples)
    seconds = INTERVAL_SECONDS * SAMPLES_MAX
    changes = charts.rates([(sample.at, sample.revision) for sample in samples])
    answers = [(sample.at, sample.answer_seconds) for sample in samples]
    sizes = [(sample.at, float(sample.size_bytes)) for sample in samples]
    statuses = monitor.statuses
    fullest = max(statuses, key=lambda status: status.db_size_bytes, default=None)
    values = {
        "concerns": found,
        "concerns_max": CONCERNS_MAX,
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


async def _uncompacted(visit: Visit, readings: Sequence[Reading]) -> list[Concern]:
    """Return a concern if nothing compacts the history. The leader's settings decide that."""
    for reading in readings:
        if (status := reading.status) is None or not status.is_leader:
            continue
        used, quota = status.db_size_in_use_bytes, status.db_size_quota_bytes
        if revision := space.overdue_revision(status.revision, used, quota, reading.upkeep.space):
            try:
                await visit.kv.range("health", revision=revision, count_only=True, serializable=True)
            except ClientError:  # compacted; or this user cannot find out
                break
            return [Concern("warn", space.NEVER_COMPACTED, space.COMPACTION_ADVICE, "/members")]
    return []
