"""What a member reports in its metrics of certificates, backups and space: the protocol has no place for them."""

from __future__ import annotations

import ssl
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import partial

from recipes.client.cert_expiry import days_left, read_metrics
from recipes.client.endpoints import Endpoint
from recipes.inventory.space import SpaceReport, sample_of, space_report


@dataclass(frozen=True, slots=True)
class BackupState:
    """The backups of a kvserver member.

    Attributes:
        is_scheduled: Whether it is to make them by itself.
        age_seconds: Since the last good one of those; None without one.
        has_failed: Whether one of those failed since its start.
        was_fetched: Whether a client saved a snapshot since its start.
        uptime_seconds: Since its start; 0 where it does not say.
    """

    is_scheduled: bool = False
    age_seconds: float | None = None
    has_failed: bool = False
    was_fetched: bool = False
    uptime_seconds: float = 0.0


@dataclass(frozen=True, slots=True)
class Upkeep:
    """Certificates and backups of a member.

    Attributes:
        certificates: Days left of those that end soon, by the flags that name them.
        backups: None where the member does not tell.
        space: None where its metrics cannot be read.
    """

    certificates: Mapping[str, float] = field(default_factory=dict)
    backups: BackupState | None = None
    space: SpaceReport | None = None


def read_upkeep(
    endpoint: Endpoint, tls: ssl.SSLContext | None, timeout: float, *, is_kvserver: bool, known: Upkeep
) -> Upkeep:
    """Return what a member tells, or what is ``known`` if it is silent. Blocks."""
    has_news = is_kvserver or known.space is None  # etcd's metrics only give its quota
    if not (has_news or endpoint.tls):
        return known
    shown, metrics = read_metrics(endpoint, tls, timeout, handshake_only=not has_news)
    if not (shown or metrics):
        return known
    backups = _backups(metrics, time.time()) if metrics and is_kvserver else known.backups
    return Upkeep(days_left(shown, metrics), backups, space_report(metrics) or known.space)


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
