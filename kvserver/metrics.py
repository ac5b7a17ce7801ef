"""Prometheus metrics, under etcd's names so that etcd dashboards work.

The registry is not updated on the request path. Components keep plain counters, and a scrape collects them from
*sources*: functions that map metric names to values. A value is a number, a :class:`Histogram`, or a mapping from label
values to either. The table below defines each metric's type, labels and help. Metrics that no source provides are not
exported.

The counting itself belongs in the components, not here.
"""

from __future__ import annotations

import os
import platform
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache
from itertools import accumulate
from typing import TYPE_CHECKING, NamedTuple

from kvserver.version import ETCD_VERSION, KVSERVER_VERSION

if TYPE_CHECKING:
    from prometheus_client import CollectorRegistry

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"

DISK_SECONDS = tuple(0.001 * 2**power for power in range(14))
"""etcd's histogram buckets for disk operations, 1 ms to 8 s."""

APPLY_SECONDS = tuple(0.0001 * 2**power for power in range(20))
"""etcd's histogram buckets for apply and range latency, 0.1 ms to 52 s."""

TRANSFER_SECONDS = tuple(0.1 * 2**power for power in range(10))
"""etcd's histogram buckets for receiving a snapshot, 0.1 s to 51 s."""


class Histogram:
    """A minimal histogram, cheap enough to update on busy code paths.

    >>> histogram = Histogram((0.1, 1.0))
    >>> for value in (0.05, 0.1, 0.7, 3.0):
    ...     histogram.observe(value)
    >>> histogram.counts, histogram.total
    ([2, 1, 1], 3.85)
    """

    __slots__ = ("bounds", "counts", "total")

    def __init__(self, bounds: Sequence[float] = DISK_SECONDS) -> None:
        self.bounds = tuple(bounds)
        self.counts = [0] * (len(self.bounds) + 1)
        self.total = 0.0

    def observe(self, value: float) -> None:
        """Count one observation."""
        self.counts[bisect_left(self.bounds, value)] += 1
        self.total += value

    def take(self, values: list[float]) -> None:
        """Count a batch of observations and clear the list. Much cheaper than observing each one."""
        values.sort()
        counted = 0
        for number, bound in enumerate((*self.bounds, float("inf"))):
            up_to = bisect_right(values, bound)
            self.counts[number] += up_to - counted
            counted = up_to
        self.total += sum(values)
        values.clear()

    def buckets(self) -> list[tuple[str, float]]:
        """Return the cumulative count for each upper bound."""
        labels = (*(f"{bound:g}" for bound in self.bounds), "+Inf")
        return list(zip(labels, map(float, accumulate(self.counts)), strict=True))


Value = float | Histogram | Mapping[tuple[str, ...], float | Histogram]
Source = Callable[[], Mapping[str, Value]]


class Definition(NamedTuple):
    """The type, help text and label names of a metric."""

    kind: str
    help: str
    labels: tuple[str, ...] = ()


def _table(text: str) -> dict[str, Definition]:
    """Read lines of ``name{labels} kind help``."""
    definitions = {}
    for line in text.strip().splitlines():
        name, kind, help_text = line.split(" ", 2)
        name, _, labels = name.partition("{")
        definitions[name] = Definition(kind, help_text, tuple(filter(None, labels.rstrip("}").split(","))))
    return definitions


DEFINITIONS = _table("""
etcd_cluster_version{cluster_version} gauge Always 1, labelled with the protocol version that the members agreed on.
etcd_server_version{server_version} gauge Always 1, labelled with the etcd version that this member is compatible with.
etcd_server_id{server_id} gauge Always 1, labelled with this member's hex ID.
etcd_server_has_leader gauge 1 while this member knows a leader.
kvserver_member_stale gauge 1 while this member knows a leader but cannot keep up with it, and turns clients away.
etcd_server_is_leader gauge 1 while this member leads.
etcd_server_is_learner gauge 1 while this member replicates without a vote.
etcd_server_leader_changes_seen_total counter Times that this member learned of a new leader.
etcd_server_proposals_committed_total gauge This member's Raft commit index.
etcd_server_proposals_applied_total gauge This member's Raft applied index.
etcd_server_proposals_pending gauge Writes proposed by this member that await their result.
etcd_server_proposals_failed_total counter Writes proposed by this member that were rejected or timed out.
etcd_server_heartbeat_send_failures_total counter Heartbeats that this member sent late as leader.
etcd_server_slow_apply_total counter Applies that took longer than --warning-apply-duration.
etcd_server_slow_read_indexes_total counter Quorum confirmations for linearizable reads that had to be requested again.
etcd_server_read_indexes_failed_total counter Linearizable reads that got no quorum confirmation.
etcd_server_quota_backend_bytes gauge Size limit of the store, history included.
etcd_server_health_success counter Requests to /health that reported a healthy member.
etcd_server_health_failures counter Requests to /health that reported a problem.
etcd_server_healthcheck{type,name} gauge 1 if this /livez or /readyz check passed when it last ran.
etcd_server_healthchecks_total{type,name,status} counter Runs of each /livez and /readyz check, by outcome.
etcd_disk_wal_fsync_duration_seconds histogram Time to make a batch of WAL records durable.
etcd_disk_backend_commit_duration_seconds histogram Equals the WAL fsync latency, because the WAL is the backend.
etcd_server_apply_duration_seconds{version,op,success} histogram Time to apply committed entries; those committed together count once.
etcd_server_request_duration_seconds{type,success} histogram Latency of request handlers.
etcd_server_range_duration_seconds{success} histogram Latency of Range requests in the store, excluding the wait for the leader.
etcd_disk_wal_write_duration_seconds histogram Latency of WAL writes. Writes are synchronous, so this equals the WAL fsync latency.
etcd_snap_fsync_duration_seconds histogram Time to make a snapshot of this member durable.
etcd_snap_db_fsync_duration_seconds histogram Time to make a snapshot received from the leader durable.
etcd_snap_db_save_total_duration_seconds histogram Time to receive and save a snapshot from the leader.
etcd_server_client_requests_total{type,client_api_version} counter Calls received, by type and by the API version that the client declared.
etcd_network_known_peers{Local,Remote} gauge 1 for each member that this one knows, itself included.
etcd_disk_wal_write_bytes_total gauge Bytes appended to the write-ahead log.
etcd_network_client_grpc_sent_bytes_total counter Outgoing gRPC client traffic.
etcd_network_client_grpc_received_bytes_total counter Incoming gRPC client traffic.
etcd_network_peer_sent_bytes_total{To} counter Outgoing traffic, by member.
etcd_network_peer_received_bytes_total{From} counter Incoming traffic, by member.
etcd_network_peer_sent_failures_total{To} counter Messages that could not be sent, by member.
etcd_network_peer_received_failures_total{From} counter Errors on incoming connections, by member.
etcd_network_peer_round_trip_time_seconds{To} histogram Time until a member responds to a ping.
etcd_network_active_peers{Local,Remote} gauge 1 while the connection to a member is up.
etcd_network_disconnected_peers_total{Local,Remote} counter Times that the connection to a member was lost.
etcd_mvcc_db_total_size_in_bytes gauge Store size that counts against the quota, history included.
etcd_mvcc_db_total_size_in_use_in_bytes gauge Equals etcd_mvcc_db_total_size_in_bytes, because the store has no free pages.
etcd_mvcc_range_total counter Reads that this member executed.
etcd_mvcc_put_total counter Puts that this member applied.
etcd_mvcc_delete_total counter Deletes that this member applied.
etcd_mvcc_txn_total counter Transactions that this member executed.
etcd_mvcc_keys_total gauge Keys in the store.
etcd_debugging_mvcc_keys_total gauge Keys in the store.
etcd_debugging_mvcc_current_revision gauge Newest revision that this member has applied.
etcd_debugging_mvcc_compact_revision gauge Revision before which the history is discarded.
etcd_debugging_mvcc_watch_stream_total gauge Open Watch calls; each may carry many watchers.
etcd_debugging_mvcc_watcher_total gauge Watchers that this member serves.
etcd_debugging_mvcc_slow_watcher_total gauge Watchers that are behind the newest revision.
etcd_debugging_snap_save_total_duration_seconds histogram Time to write a snapshot of this member.
etcd_debugging_lease_granted_total counter Leases that were created.
etcd_debugging_lease_revoked_total counter Leases that were ended.
etcd_debugging_lease_renewed_total counter Lease keep-alives that this member handled as leader.
etcd_debugging_server_lease_expired_total counter Leases whose TTL ran out.
kvserver_lease_expiry_delay_seconds_total counter Time for which this member, as leader, delayed lease expiry because clients were waiting for TLS handshakes.
grpc_server_started_total{grpc_type,grpc_service,grpc_method} counter Calls that began, by method.
grpc_server_handled_total{grpc_type,grpc_service,grpc_method,grpc_code} counter Calls that ended, by method and status code.
grpc_server_handling_seconds{grpc_type,grpc_service,grpc_method} histogram Response latency of unary RPCs in seconds, with --metrics=extensive.
grpc_server_msg_received_total{grpc_type,grpc_service,grpc_method} counter Request messages, by method.
grpc_server_msg_sent_total{grpc_type,grpc_service,grpc_method} counter Response messages, by method.
os_fd_limit gauge How many files and sockets the process may open.
os_fd_used gauge Files and sockets that the process has open.
kvserver_info{version,python_version} gauge Always 1, labelled with the kvserver and Python versions.
kvserver_client_connections{protocol} gauge Open client connections by protocol.
kvserver_refused_connections_total counter Connections closed because they spoke neither gRPC nor HTTP.
kvserver_http_requests_total counter HTTP requests read, gateway and pages.
kvserver_slow_requests_total{method} counter Requests that took longer than --warning-unary-request-duration.
kvserver_loop_stall_seconds histogram Delays of the event loop beyond its schedule.
kvserver_gc_pause_seconds histogram Pauses of the cyclic garbage collector.
kvserver_wal_batch_entries histogram Entries written with one fsync.
kvserver_alarm_active{alarm} gauge 1 while an alarm is raised: NOSPACE or CORRUPT.
kvserver_space_policy{policy} gauge 1 for the value of --space-policy.
kvserver_space_limit_bytes{limit,member} gauge The limit that is closest to stopping writes (quota, memory or disk), and the member that sets it.
kvserver_space_usage_ratio gauge Share of the quota, memory budget or disk limit that is used, whichever is highest.
kvserver_space_live_ratio gauge Usage ratio excluding the history that can be compacted to free space.
kvserver_space_rejections_total counter Writes that this member rejected for lack of space, or because compaction is stalled.
kvserver_restore_revision gauge The revision that the latest restore or forced cluster bumped the store to, or 0.
kvserver_pressure_compaction_enabled gauge 1 if history is compacted when space is short.
kvserver_pressure_compactions_total counter Compactions that this member caused because space was short.
kvserver_memory_budget_bytes gauge Memory that the store may take on the smallest voter; 0 if there is no limit.
kvserver_store_memory_bytes gauge Estimated memory of keys, history and leases.
kvserver_request_memory_bytes gauge Bytes that requests in flight hold or have reserved in the request budget.
kvserver_requests_waiting gauge Requests that wait for the request budget.
kvserver_request_rejections_total counter Waiting or stalled requests that the request budget rejected.
kvserver_response_budget_bytes gauge Memory that this member's responses in flight may take; 0 if there is no limit.
kvserver_response_memory_bytes gauge Estimated memory of range responses, watch events and backups in flight.
kvserver_responses_waiting gauge Large responses that wait for the response budget.
kvserver_response_rejections_total counter Waits for the response budget that timed out or found the queue full.
kvserver_response_evictions_total counter Stalled calls and connections that were ended to free the response budget.
kvserver_disk_free_bytes{volume} gauge Free space on this member's data and wal volumes.
kvserver_disk_limit_bytes gauge Store size that this member's disk can hold.
kvserver_disk_live_ratio gauge Share of this member's disk limit that live data takes; 1 if the disk is full.
kvserver_certificate_days_left{flag} gauge Days until the first certificate in the file of a flag expires; negative afterwards.
kvserver_cluster_size gauge Target number of voters in a self-healing cluster.
kvserver_cluster_voters gauge Current number of voters.
kvserver_cluster_spares gauge Current number of spares.
kvserver_cluster_waiting gauge Number of conditions that the cluster is waiting for; kvctl member list shows them.
kvserver_cluster_silent_seconds{member} gauge Seconds since the leader last heard from a member.
kvserver_cluster_decisions_total{decision} counter Decisions made by this member as leader: admit, refuse, move, replace, promote, forget, resize, shrink, handover.
kvserver_backup_last_success_timestamp_seconds gauge Start time of the last successful backup; 0 if there is none.
kvserver_backup_size_bytes gauge Size of the last good backup.
kvserver_backup_duration_seconds gauge How long the last good backup took.
kvserver_backups_total{result} counter Scheduled backups by result, ok or failed.
""")  # noqa: E501 - one metric a line


class Metrics:
    """The metrics registry of one server.

    Each server in a process has its own registry. Process-level metrics appear in all of them.
    """

    def __init__(self) -> None:
        self._sources: list[Source] = [_constants, _descriptors]
        self._process: CollectorRegistry | None = None

    @property
    def is_loaded(self) -> bool:
        """Whether :meth:`load` has run."""
        return self._process is not None

    def load(self) -> None:
        """Import the process collectors. This is deferred until the first scrape to speed up startup.

        Takes tens of milliseconds and may be called from any thread.
        """
        from prometheus_client import CollectorRegistry, GCCollector, ProcessCollector

        registry = CollectorRegistry()
        ProcessCollector(registry=registry)
        GCCollector(registry=registry)
        self._process = registry

    def add_source(self, source: Source) -> None:
        """Add a source to call on each scrape. If two sources provide the same name, the later one wins."""
        self._sources.append(source)

    def render(self) -> bytes:
        """Return the metrics in Prometheus text format. Integers have no fractional part, as in Go."""
        if self._process is None:
            self.load()
        assert self._process is not None
        lines: list[str] = []
        for family in self._process.collect():
            samples = [sample for sample in family.samples if not sample.name.endswith("_created")]
            if samples:
                name = samples[0].name if family.type == "counter" else family.name
                lines += _head(name, family.type, family.documentation)
                lines += [
                    _line(sample.name, _labels(tuple(sample.labels), tuple(sample.labels.values())), sample.value)
                    for sample in samples
                ]
        values: dict[str, Value] = {}
        for source in self._sources:
            values.update(source())
        for name in sorted(values):
            definition = DEFINITIONS.get(name, Definition("gauge", name))
            lines += _head(name, definition.kind, definition.help)
            value = values[name]
            by_labels = value if isinstance(value, Mapping) else {(): value}
            for labels, one in by_labels.items():
                lines += _lines(name, definition.labels, labels, one)
        lines.append("")
        return "\n".join(lines).encode()


def _head(name: str, kind: str, help_text: str) -> list[str]:
    escaped = help_text.replace("\\", r"\\").replace("\n", r"\n")
    return [f"# HELP {name} {escaped}", f"# TYPE {name} {kind}"]


def _lines(name: str, names: tuple[str, ...], labels: tuple[str, ...], value: float | Histogram) -> list[str]:
    if not isinstance(value, Histogram):
        return [_line(name, _labels(names, labels), value)]
    buckets = value.buckets()
    below = (*names, "le")
    lines = [_line(f"{name}_bucket", _labels(below, (*labels, bound)), count) for bound, count in buckets]
    text = _labels(names, labels)
    return [*lines, _line(f"{name}_sum", text, value.total), _line(f"{name}_count", text, buckets[-1][1])]


def _line(name: str, labels: str, value: float) -> str:
    """Return one sample.

    >>> _line("puts", '{by="a"}', 3.0), _line("seconds", "", 0.25)
    ('puts{by="a"} 3', 'seconds 0.25')
    """
    return f"{name}{labels} {int(value) if float(value).is_integer() else float(value)!r}"


# The result is cached, because hundreds of samples have labels, and the labels rarely change.
@lru_cache(maxsize=10_000)
def _labels(names: tuple[str, ...], values: tuple[str, ...]) -> str:
    """Return a sample's labels in Go's order: by name, a bucket's bound last.

    >>> _labels(("to", "by"), ("b", 'a "b"')), _labels((), ())
    ('{by="a \\\\"b\\\\"",to="b"}', '')
    """
    if not names:
        return ""
    escaped = (
        f'{label}="{text}"'
        for label, text in (
            (label, str(text).replace("\\", r"\\").replace("\n", r"\n").replace('"', r"\""))
            for label, text in sorted(zip(names, values, strict=True), key=lambda pair: (pair[0] == "le", pair[0]))
        )
    )
    return f"{{{','.join(escaped)}}}"


def _constants() -> Mapping[str, Value]:
    return {
        "etcd_server_version": {(ETCD_VERSION,): 1},
        "kvserver_info": {(KVSERVER_VERSION, platform.python_version()): 1},
    }


def _descriptors() -> Mapping[str, Value]:
    try:
        import resource
    except ImportError:
        # Windows has no `resource` module.
        return {}
    values: dict[str, Value] = {"os_fd_limit": resource.getrlimit(resource.RLIMIT_NOFILE)[0]}
    try:
        values["os_fd_used"] = len(os.listdir("/proc/self/fd"))
    except OSError:
        pass
    return values
