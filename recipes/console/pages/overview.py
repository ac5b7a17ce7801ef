"""The first page: how the cluster is, and what needs attention first."""

from __future__ import annotations

import logging

from recipes.console import charts
from recipes.console.applications import Kind, namespaces, summary
from recipes.console.concerns import concerns, worst_first
from recipes.console.monitor import INTERVAL_SECONDS, SAMPLES_MAX
from recipes.console.visit import Page, Visit
from recipes.errors import ClientError

logger = logging.getLogger(__name__)

APPLICATIONS_SECONDS = 5.0
"""How often it is read what applications keep."""


async def show(visit: Visit) -> Page:
    """Show the members, and the last ten minutes."""
    monitor = visit.monitor
    monitor.check()
    kinds, others = await _applications(visit) if monitor.leader is not None else ([], [])
    about_members = concerns(monitor.readings, monitor.alarms, monitor.healing)
    found = worst_first((*about_members, *(concern for kind in kinds for concern in kind.concerns)))
    samples = list(monitor.samples)
    seconds = INTERVAL_SECONDS * SAMPLES_MAX
    changes = charts.rates([(sample.at, sample.revision) for sample in samples])
    answers = [(sample.at, sample.answer_seconds) for sample in samples]
    sizes = [(sample.at, float(sample.size_bytes)) for sample in samples]
    statuses = monitor.statuses
    fullest = max(statuses, key=lambda status: status.db_size_bytes, default=None)
    values = {
        "concerns": found,
        "kinds": kinds,
        "namespaces": others,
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
    return Page("overview.html", "Overview", values, every=INTERVAL_SECONDS)


async def _applications(visit: Visit) -> tuple[list[Kind], list[str]]:
    """Return what applications keep, and the namespaces in which others do; read again now and then."""

    async def read() -> tuple[list[Kind], list[str]]:
        try:
            kinds = await summary(visit.recipes)
            return kinds, await namespaces(visit.kv, counted=visit.monitor.counts_quickly)
        except ClientError as error:  # the members' state matters more, and shows why
            logger.info("what applications keep cannot be read: %s", error)
            return [], []

    return await visit.visitor.remembered(f"applications {visit.namespace}", APPLICATIONS_SECONDS, read)
