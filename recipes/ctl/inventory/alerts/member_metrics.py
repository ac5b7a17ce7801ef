"""Certificate, backup and space information from a member's metrics. The etcd API does not expose it."""

from __future__ import annotations

import ssl
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import partial

from recipes.client.transport.endpoints import Endpoint
from recipes.ctl.inventory.cert_expiry import days_left, read_metrics
from recipes.ctl.inventory.space import SpaceReport, sample_of, space_report


@dataclass(frozen=True, slots=True)
class BackupState:
    """The backup state of a kvserver member.

    Attributes:
        is_scheduled: Whether automatic backups are enabled.
        age_seconds: The age of the last successful automatic backup, or None.
        has_failed: Whether an automatic backup has failed since the member started.
        was_fetched: Whether a client has saved a snapshot since the member started.
        uptime_seconds: The member's uptime, or 0 if unknown.
    """

    is_scheduled: bool = False
    age_seconds: float | None = None
    has_failed: bool = False
    was_fetched: bool = False
    uptime_seconds: float = 0.0


@dataclass(frozen=True, slots=True)
class MemberMetrics:
    """The information read from a member's metrics.

    Attributes:
        certificates: Days left for each certificate that expires soon, by flag name.
        backups: None if the member does not report backups.
        space: None if the metrics are unavailable.
    """

    certificates: Mapping[str, float] = field(default_factory=dict)
    backups: BackupState | None = None
    space: SpaceReport | None = None


def read_member_metrics(
    endpoint: Endpoint, tls: ssl.SSLContext | None, timeout: float, *, is_kvserver: bool, known: MemberMetrics
) -> MemberMetrics:
    """Read a member's metrics, or return ``known`` if it does not respond. Blocking."""
    # Read a kvserver's metrics on every call, but an etcd server's metrics only until its quota is known. The quota is
    # the only value needed from etcd's metrics.
    has_news = is_kvserver or known.space is None
    if not (has_news or endpoint.tls):
        return known
    shown, metrics = read_metrics(endpoint, tls, timeout, handshake_only=not has_news)
    if not (shown or metrics):
        return known
    backups = _backups(metrics, time.time()) if metrics and is_kvserver else known.backups
    return MemberMetrics(days_left(shown, metrics), backups, space_report(metrics) or known.space)


def _backups(metrics: str, now: float) -> BackupState:
    sample = partial(sample_of, metrics)
    last = sample("kvserver_backup_last_success_timestamp_seconds")
    return BackupState(
        is_scheduled=last is not None,
        age_seconds=now - last if last else None,
        has_failed=bool(sample('kvserver_backups_total{result="failed"}')),
        was_fetched=bool(sample('grpc_server_handled_total{(?=.*grpc_code="OK").*grpc_method="Snapshot".*}')),
        uptime_seconds=now - (sample("process_start_time_seconds") or now),
    )
