"""The engine's settings, as far as the operator chooses them."""

from __future__ import annotations

from dataclasses import dataclass

from kvserver import limits


@dataclass(frozen=True, slots=True)
class EngineSettings:
    """Times in ticks (one tick is the heartbeat interval) unless their names say otherwise."""

    name: str
    cluster_version: str
    """The newest that this member understands."""
    snapshot_count: int
    snapshot_catchup_entries: int
    request_timeout_ticks: int
    lease_revokes_per_tick: int
    election_timeout_seconds: float
    quota_bytes: int
    space_policy: str = "etcd"
    """``auto`` or ``etcd``."""
    memory_bytes: int = 0
    """What the whole process may use; 0 if that is unknown."""
    compacts_under_pressure: bool = False
    lease_checkpoints: bool = False
    auto_compaction_period_seconds: float = 0.0
    auto_compaction_revisions: int = 0
    election_ticks: int = 10
    strict_reconfig_check: bool = True
    learners_max: int = limits.LEARNERS_MAX
