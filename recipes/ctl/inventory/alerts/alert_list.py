"""Assembles the alerts of the cluster and of the applications."""

from __future__ import annotations

import time
from collections.abc import Sequence

from recipes.client.client import Client
from recipes.ctl.inventory import space
from recipes.ctl.inventory.alerts.cluster_alerts import NOT_CHECKED, Alert, alerts, worst_first
from recipes.ctl.inventory.alerts.monitor import MemberState, Monitor
from recipes.ctl.inventory.alerts.recipe_alerts import recipe_alerts
from recipes.ctl.inventory.live.live_catalog import LiveCatalog
from recipes.errors import ClientError


async def list_alerts(client: Client, monitor: Monitor, live: LiveCatalog | None, below: str) -> list[Alert]:
    """Return all alerts, most severe first.

    Args:
        client: A client without a namespace.
        monitor: The state of the members.
        live: The applications' keys, or None if the cluster serves no reads.
        below: Only the applications whose namespaces start with this are judged.
    """
    readings = await monitor.with_metrics()
    found = alerts(readings, monitor.alarms, monitor.healing)
    if live is None:
        advice = "Their keys cannot be read until the cluster is available."
        return [*found, Alert("info", "The applications were not checked", advice, kind=NOT_CHECKED)]
    # If the cluster serves reads but no member has reported its status, a role or a proxy must be blocking the status
    # call. Replace the cluster alerts with a note that the members were not checked.
    if not monitor.statuses:
        advice = f"Cannot read their status: {readings[0].problem}."
        found = [Alert("info", "The members were not checked", advice, kind=NOT_CHECKED)]
    found += await _uncompacted(client, readings)
    return worst_first([*found, *recipe_alerts(live, below, time.time())])


async def _uncompacted(client: Client, readings: Sequence[MemberState]) -> list[Alert]:
    """Return an alert if the history is never compacted, which depends on the leader's settings."""
    for reading in readings:
        if (status := reading.status) is None or not status.is_leader:
            continue
        used = status.db_size_in_use_bytes
        quota = status.db_size_quota_bytes
        report = reading.metrics.space
        if revision := space.overdue_revision(status.revision, used, quota, report, raft_index=status.raft_index):
            try:
                await client.range("health", revision=revision, count_only=True, serializable=True)
            except ClientError:
                # Raise no alert. The read fails if the revision is compacted, which shows that compaction works, or if
                # this user may not read the key.
                break
            return [Alert("warn", space.NEVER_COMPACTED, space.COMPACTION_ADVICE, "/members", kind="never_compacted")]
    return []
