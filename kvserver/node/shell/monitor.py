"""Measures event loop stalls and garbage collector pauses, and exports the node's metrics."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import Callable, Mapping

from kvserver import limits
from kvserver.metrics import Histogram, Value
from kvserver.node.core.engine import Engine
from kvserver.node.core.quota.accounting import memory_of
from kvserver.node.shell.driver import Measurements
from kvserver.node.shell.stalls import NOTABLE_SECONDS
from kvserver.proto.rpc_pb2 import CORRUPT, NOSPACE, AlarmType
from kvserver.system.runtime import Clock

STALL_BOUNDS_SECONDS = (0.001, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5)


class Monitor(Measurements):
    """The driver's metrics, plus histograms of loop stalls and GC pauses, and the worst stall seen."""

    def __init__(self, clock: Clock, probe_seconds: float = limits.STALL_PROBE_SECONDS) -> None:
        super().__init__()
        self._clock = clock
        self._probe_seconds = probe_seconds
        self._handle: asyncio.TimerHandle | None = None
        self.due = 0.0
        """When the next probe is due. If this is in the past, the loop has been stalled since then."""
        self._gc_started = 0.0
        self.stalls = Histogram(STALL_BOUNDS_SECONDS)
        self.worst_stall_seconds = 0.0
        self.gc_pauses = Histogram(STALL_BOUNDS_SECONDS)

    def start(self) -> None:
        """Start monitoring the running loop."""
        self._schedule()
        gc.callbacks.append(self._collector)

    def stop(self) -> None:
        """Stop monitoring."""
        if self._handle is not None:
            self._handle.cancel()
            self._handle = None
            gc.callbacks.remove(self._collector)

    def _schedule(self) -> None:
        self.due = self._clock.monotonic() + self._probe_seconds
        self._handle = asyncio.get_running_loop().call_later(self._probe_seconds, self._check)

    def _check(self) -> None:
        late = max(0.0, self._clock.monotonic() - self.due)
        self.stalls.observe(late)
        if late > NOTABLE_SECONDS:
            self.delays.stall.append((self.due, self.due + late))
        self.worst_stall_seconds = max(late, self.worst_stall_seconds)
        self._schedule()

    def _collector(self, phase: str, info: Mapping[str, int]) -> None:
        if phase == "start":
            self._gc_started = self._clock.monotonic()
        else:
            self.gc_pauses.observe(self._clock.monotonic() - self._gc_started)


def node_samples(engine: Engine, monitor: Monitor) -> Callable[[], Mapping[str, Value]]:
    """Return the node's metrics source, which reads the counters at each scrape."""

    def samples() -> Mapping[str, Value]:
        machine = engine.machine
        store = machine.store
        watchable = machine.watchable
        raft = engine.raft
        values: dict[str, Value] = {
            "etcd_server_id": {(f"{engine.member_id:x}",): 1},
            "etcd_server_has_leader": 1 if raft.leader_id else 0,
            "kvserver_member_stale": 1 if engine.staleness.reason else 0,
            "etcd_server_is_leader": 1 if engine.is_leader else 0,
            "etcd_server_is_learner": 1 if engine.is_learner else 0,
            "etcd_server_leader_changes_seen_total": engine.leader.changes,
            "etcd_server_proposals_committed_total": raft.commit_index,
            "etcd_server_proposals_applied_total": machine.applied_index,
            "etcd_server_proposals_pending": engine.pending_count,
            "etcd_server_proposals_failed_total": engine.proposals_failed,
            "etcd_server_heartbeat_send_failures_total": monitor.late_heartbeats,
            "etcd_server_slow_apply_total": monitor.slow_applies,
            "etcd_server_slow_read_indexes_total": engine.reads_slow,
            "etcd_server_read_indexes_failed_total": engine.reads_failed,
            "etcd_server_quota_backend_bytes": engine.settings.quota_bytes,
            "etcd_server_apply_duration_seconds": {("v3", "Batch", "true"): monitor.apply_seconds},
            "etcd_disk_wal_fsync_duration_seconds": monitor.fsync_seconds,
            "etcd_disk_backend_commit_duration_seconds": monitor.fsync_seconds,
            "etcd_disk_wal_write_duration_seconds": monitor.fsync_seconds,
            "etcd_snap_fsync_duration_seconds": monitor.snapshot_fsync_seconds,
            "etcd_snap_db_fsync_duration_seconds": monitor.received_fsync_seconds,
            "etcd_snap_db_save_total_duration_seconds": monitor.received_seconds,
            "etcd_disk_wal_write_bytes_total": monitor.wal_bytes,
            "etcd_debugging_snap_save_total_duration_seconds": monitor.snapshot_seconds,
            "etcd_mvcc_db_total_size_in_bytes": store.size_bytes,
            "etcd_mvcc_db_total_size_in_use_in_bytes": store.size_bytes,
            "etcd_mvcc_keys_total": len(store),
            "etcd_debugging_mvcc_keys_total": len(store),
            "etcd_mvcc_put_total": machine.puts,
            "etcd_mvcc_delete_total": machine.deletes,
            "etcd_mvcc_txn_total": machine.txns,
            "etcd_debugging_mvcc_current_revision": store.revision,
            "etcd_debugging_mvcc_compact_revision": store.compact_revision,
            "kvserver_restore_revision": max(store.bumped_revisions, default=0),
            "etcd_debugging_mvcc_watch_stream_total": len(watchable.streams),
            "etcd_debugging_mvcc_watcher_total": watchable.watcher_count,
            "etcd_debugging_mvcc_slow_watcher_total": watchable.unsynced_count,
            "etcd_debugging_lease_granted_total": machine.leases_granted,
            "etcd_debugging_lease_revoked_total": machine.leases_revoked,
            "etcd_debugging_lease_renewed_total": engine.leases_renewed,
            "etcd_debugging_server_lease_expired_total": engine.background_tasks.leases_expired,
            "kvserver_lease_expiry_delay_seconds_total": engine.background_tasks.expiry_pause.total_seconds,
            "kvserver_loop_stall_seconds": monitor.stalls,
            "kvserver_gc_pause_seconds": monitor.gc_pauses,
            "kvserver_wal_batch_entries": monitor.batch_entries,
        }
        return values | _space_samples(engine) | _disk_samples(engine, monitor)

    return samples


def _disk_samples(engine: Engine, monitor: Monitor) -> dict[str, Value]:
    budgets = engine.space.budgets
    if not budgets.own_disk_bytes:
        return {}
    is_exhausted = budgets.is_exhausted(budgets.own_disk_bytes)
    return {
        "kvserver_disk_free_bytes": {(volume,): size for volume, size in monitor.disk_free_bytes.items()},
        "kvserver_disk_limit_bytes": budgets.own_disk_bytes,
        "kvserver_disk_live_ratio": 1.0 if is_exhausted else min(budgets.stored_bytes / budgets.own_disk_bytes, 1.0),
    }


def _space_samples(engine: Engine) -> dict[str, Value]:
    machine = engine.machine
    manager = engine.space
    usage = manager.usage()
    limit = manager.limit()
    raised = {alarm.alarm for alarm in machine.alarms()}
    return {
        "kvserver_alarm_active": {(AlarmType.Name(kind),): int(kind in raised) for kind in (NOSPACE, CORRUPT)},
        "kvserver_space_policy": {(engine.settings.space_policy,): 1},
        "kvserver_space_limit_bytes": {(limit.kind.value, f"{limit.member_id:x}"): limit.size_bytes},
        "kvserver_space_usage_ratio": usage.total,
        "kvserver_space_live_ratio": usage.live,
        "kvserver_space_rejections_total": manager.rejections,
        "kvserver_pressure_compaction_enabled": int(engine.settings.compacts_under_pressure),
        "kvserver_pressure_compactions_total": manager.compactions,
        "kvserver_memory_budget_bytes": manager.budget.memory_bytes,
        "kvserver_store_memory_bytes": sum(memory_of(machine.store, len(machine.lessor))),
    }
