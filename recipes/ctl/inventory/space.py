"""A server's space policy, and whether its history is ever compacted. No I/O.

The etcd API does not report whether auto-compaction is configured. Only its effect is visible: old revisions are gone.
"""

from __future__ import annotations

import re
from dataclasses import dataclass

DEFAULT_QUOTA_BYTES = 2 << 30
"""Assumed where a server does not report its quota."""

HISTORY_REVISIONS_MIN = 100_000
HISTORY_SHARE_MIN = 0.25
"""Missing compaction triggers a warning from this many revisions or this fraction of the quota."""

UNKNOWN_POLICY_SHARE_MIN = 0.8
"""The fraction of the quota at which to warn if metrics are unavailable. A kvserver starts compacting at 70%."""

NEVER_COMPACTED = "The cluster's history is not being compacted"
COMPACTION_ADVICE = (
    "It grows until the quota stops all writes. Start the members with --auto-compaction-retention=1h (kvserver: or "
    'with --space-policy=auto and no retention of 0); "kvctl compaction REVISION" compacts once.'
)


@dataclass(frozen=True, slots=True)
class SpaceReport:
    """Space information from a server's metrics. etcd only reports its quota.

    Attributes:
        quota_bytes: The storage quota.
        is_auto: Whether it runs with ``--space-policy=auto``.
        compacts_under_pressure: Whether it compacts automatically when space is low.
        pressure_compactions: The number of such compactions since it started.
        usage: The fraction of its budget that such compaction cannot free; 0 on etcd.
        limit: The limit that is closest to stopping writes: ``quota``, ``memory`` or ``disk``; empty if not reported.
        limit_member_id: The member that sets it.
        disk_limit_bytes: The store size that this member's disk can hold; 0 if not reported.
        disk_usage: The fraction of that size which live data takes; 1 if the disk is full.
        restore_revision: The revision that the latest restore bumped the store to; 0 if none or not reported.
    """

    quota_bytes: int
    is_auto: bool = False
    compacts_under_pressure: bool = False
    pressure_compactions: int = 0
    usage: float = 0.0
    limit: str = ""
    limit_member_id: int = 0
    disk_limit_bytes: int = 0
    disk_usage: float = 0.0
    restore_revision: int = 0

    @property
    def is_limited_by_disk(self) -> bool:
        """Whether this member's disk holds less than its quota allows."""
        return 0 < self.disk_limit_bytes < self.quota_bytes


def sample_of(metrics: str, series: str) -> float | None:
    """Return the value of the first series that matches a regular expression, None without one."""
    found = re.search(rf"^{series} ([\d.e+-]+)$", metrics, re.MULTILINE)
    return float(found[1]) if found else None


def space_report(metrics: str) -> SpaceReport | None:
    """Parse a server's metrics. Return None if they do not come from a server."""
    quota = sample_of(metrics, "etcd_server_quota_backend_bytes")
    if not quota:
        return None
    compacts = bool(sample_of(metrics, "kvserver_pressure_compaction_enabled"))
    limit = re.search(r'^kvserver_space_limit_bytes{limit="(\w+)",member="([0-9a-f]+)"}', metrics, re.MULTILINE)
    return SpaceReport(
        int(quota),
        is_auto=bool(sample_of(metrics, 'kvserver_space_policy{policy="auto"}')),
        compacts_under_pressure=compacts,
        pressure_compactions=int(sample_of(metrics, "kvserver_pressure_compactions_total") or 0),
        usage=sample_of(metrics, "kvserver_space_live_ratio" if compacts else "kvserver_space_usage_ratio") or 0.0,
        limit=limit[1] if limit else "",
        limit_member_id=int(limit[2], 16) if limit else 0,
        disk_limit_bytes=int(sample_of(metrics, "kvserver_disk_limit_bytes") or 0),
        disk_usage=sample_of(metrics, "kvserver_disk_live_ratio") or 0.0,
        restore_revision=int(sample_of(metrics, "kvserver_restore_revision") or 0),
    )


def overdue_revision(
    revision: int, used_bytes: int, quota_bytes: int, report: SpaceReport | None, *, raft_index: int
) -> int:
    """Return a revision that should have been compacted by now; 0 if there is no reason to check.

    If it is still readable, most revisions that the cluster has written are kept. Unlike the first revision, it also
    exposes a cluster that was compacted once, long ago. Revisions that a restore skipped do not count.

    Args:
        revision: The current revision.
        used_bytes: The size of the data, without free pages.
        quota_bytes: The quota in the member's status, 0 for etcd 3.5.
        report: The member's space report, if available.
        raft_index: The member's commit index.
    """
    if report is not None and report.restore_revision:
        written = revision - report.restore_revision
        kept = written - written // 10
    elif 0 < raft_index < revision:
        # The revision exceeds the Raft index, so the store was restored from a backup, at an unknown revision. The Raft
        # log began at the restore, so the Raft index is an upper bound on the number of revisions written since. Use
        # half of that bound for `kept`, because not every log entry writes a revision.
        written = raft_index
        kept = written // 2
    else:
        written = revision
        kept = written - max(1, written // 10)
    if report is None:
        is_due = used_bytes >= UNKNOWN_POLICY_SHARE_MIN * (quota_bytes or DEFAULT_QUOTA_BYTES)
    else:
        is_large = written >= HISTORY_REVISIONS_MIN or used_bytes >= HISTORY_SHARE_MIN * report.quota_bytes
        is_due = is_large and not report.compacts_under_pressure
    return revision - kept if is_due and kept < written else 0
