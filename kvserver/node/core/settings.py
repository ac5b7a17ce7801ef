"""The operator-configurable settings of the engine."""

from __future__ import annotations

from dataclasses import dataclass

from kvserver import limits


@dataclass(frozen=True, slots=True)
class EngineSettings:
    """Engine settings. Durations are in ticks (heartbeat intervals) unless the name has another unit."""

    name: str
    cluster_version: str
    """The newest cluster version that this member supports."""
    snapshot_count: int
    snapshot_catchup_entries: int
    request_timeout_ticks: int
    lease_revokes_per_tick: int
    election_timeout_seconds: float
    quota_bytes: int
    space_policy: str = "etcd"
    """``auto`` or ``etcd``."""
    memory_bytes: int = 0
    """The memory budget of the whole process; 0 if unknown."""
    compacts_under_pressure: bool = False
    lease_checkpoints: bool = False
    auto_compaction_period_seconds: float = 0.0
    auto_compaction_revisions: int = 0
    election_ticks: int = 10
    strict_reconfig_check: bool = True
    learners_max: int = limits.LEARNERS_MAX
