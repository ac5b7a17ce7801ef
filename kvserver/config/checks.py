"""Validation of flag values, individually and in combination, following etcd's rules."""

from __future__ import annotations

import ipaddress
import sys
from dataclasses import fields
from typing import cast

from kvserver import limits
from kvserver.config import join_flags, tls
from kvserver.config.flag_parsing import Flag, address_of, parse_duration, parse_initial_cluster, parse_url
from kvserver.config.options import LOG_LEVELS, SPACE_POLICIES, Options
from kvserver.config.redaction import hide_password
from kvserver.errors import ConfigError
from kvserver.security.settings import VERSIONS

ELECTION_TIMEOUT_MS_MAX = 50_000
"""The longest election timeout that etcd accepts. Beyond it, failover takes too long to be useful."""
QUOTA_BYTES_RECOMMENDED_MAX = 8 << 30
REQUEST_BYTES_RECOMMENDED_MAX = 10 << 20
BACKUP_INTERVAL_SECONDS_MIN = 1.0


def validate(config: Options) -> None:
    """Check that the values are consistent and supported by this version."""
    for spec in fields(config):
        flag = cast("Flag[object] | None", spec.metadata.get("flag"))
        if flag is None:
            continue
        value, name = getattr(config, spec.name), spec.name.replace("_", "-")
        expected = str if isinstance(spec.default, str) else type(spec.default)
        # If the default is None, expect a bool. None marks a boolean flag whose real default depends on other flags.
        if spec.default is None:
            expected = bool
        if type(value) not in (expected, type(spec.default)) and not (expected is float and type(value) is int):
            raise ConfigError(f"--{name} must be given as {expected.__name__}, not {type(value).__name__} ({value!r})")
        if flag.refusal and value != spec.default:
            raise ConfigError(f"--{name}={hide_password(name, _shown(value))} is not supported: {flag.refusal}")
        _check_text(name, value)
        if spec.name.endswith("_urls"):
            _check_urls(name, cast("tuple[str, ...]", value))
    if not config.listen_client_urls:
        raise ConfigError("--listen-client-urls is empty; expected at least one URL to serve clients on")
    if sys.platform == "win32" and config.socket_reuse_port:
        raise ConfigError("--socket-reuse-port is not supported: Windows has no SO_REUSEPORT")
    if not config.name:
        raise ConfigError("--name is empty; expected a name for this member")
    _check_choice("initial-cluster-state", config.initial_cluster_state, ("new", "existing"))
    _check_choice("log-level", config.log_level, LOG_LEVELS)
    _check_choice("log-format", config.log_format, ("", "json", "console"))
    _check_choice("metrics", config.metrics, ("basic", "extensive"))
    _check_choice("space-policy", config.space_policy, SPACE_POLICIES)
    _check_choice("tls-min-version", config.tls_min_version, tuple(VERSIONS))
    _check_choice("tls-max-version", config.tls_max_version, ("", *VERSIONS))
    join_flags.check(config)
    tls.check(config)
    _check_timing(config)
    _check_sizes(config)
    _check_compaction(config)
    _check_cluster(config)
    if config.auth_token.partition(",")[0] not in ("simple", "jwt"):
        raise ConfigError(f"--auth-token={config.auth_token}: auth: invalid auth options; expected simple or jwt,...")


def notices(config: Options) -> list[str]:
    """Return warnings about sizes that are allowed but above the recommended maximum."""
    found = []
    if config.quota_backend_bytes > QUOTA_BYTES_RECOMMENDED_MAX:
        found.append("--quota-backend-bytes is more than the recommended maximum of 8 GiB")
    if config.max_request_bytes > REQUEST_BYTES_RECOMMENDED_MAX:
        found.append("--max-request-bytes is more than the recommended maximum of 10 MiB")
    return found


def _check_text(name: str, value: object) -> None:
    """Reject values that are not valid UTF-8. Only paths may contain arbitrary bytes."""
    if name.endswith(("-dir", "-file")) or name == "log-outputs":
        return
    for text in value if isinstance(value, tuple) else (value,):
        if isinstance(text, str) and not text.isascii():
            try:
                text.encode()
            except UnicodeEncodeError:
                raise ConfigError(f"--{name}={text!a} is not UTF-8 text") from None


def _shown(value: object) -> str:
    if isinstance(value, tuple):
        return ",".join(map(str, value))
    return str(value).lower() if isinstance(value, bool) else str(value)


def _check_choice(name: str, value: str, choices: tuple[str, ...]) -> None:
    if value not in choices:
        raise ConfigError(f'invalid value "{value}" for flag -{name}: expected one of ' + "|".join(choices))


def _check_urls(name: str, urls: tuple[str, ...]) -> None:
    for url in urls:
        try:
            if not isinstance(url, str):
                raise ValueError("expected text")
            parse_url(url)
        except ValueError as error:
            raise ConfigError(f'invalid value "{url}" for flag -{name}: {error}') from None
        address = address_of(url)
        if address.path:
            continue
        if name.startswith("listen-"):
            if address.host != "localhost" and not _is_ip(address.host):
                raise ConfigError(f"--{name}: can listen only on an IP address or localhost ({url})")
        elif not address.host:
            raise ConfigError(f"--{name}: the host is missing ({url})")


def _is_ip(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


def _check_timing(config: Options) -> None:
    heartbeat, election = config.heartbeat_interval, config.election_timeout
    if heartbeat <= 0:
        raise ConfigError(f"--heartbeat-interval must be positive (got {heartbeat}ms)")
    if election <= 0:
        raise ConfigError(f"--election-timeout must be positive (got {election}ms)")
    if 5 * heartbeat > election:
        raise ConfigError(
            f"--election-timeout={election} is too short: at least 5 times --heartbeat-interval={heartbeat}"
        )
    if election > ELECTION_TIMEOUT_MS_MAX:
        raise ConfigError(f"--election-timeout={election} is too long: at most {ELECTION_TIMEOUT_MS_MAX}ms")


def _check_sizes(config: Options) -> None:
    for name in ("snapshot_count", "max_txn_ops", "max_request_bytes", "max_concurrent_streams", "auth_token_ttl"):
        if getattr(config, name) <= 0:
            raise ConfigError(f"--{name.replace('_', '-')} must be positive (got {getattr(config, name)})")
    if config.max_request_bytes > limits.REQUEST_BYTES_CONFIGURABLE_MAX:
        raise ConfigError(
            f"--max-request-bytes={config.max_request_bytes} is too large: at most "
            f"{limits.REQUEST_BYTES_CONFIGURABLE_MAX} fit a record of the log"
        )
    if config.backup_keep <= 0:
        raise ConfigError(f"--backup-keep must be positive (got {config.backup_keep})")
    if config.backup_interval < BACKUP_INTERVAL_SECONDS_MIN:
        raise ConfigError(
            f"--backup-interval={config.backup_interval:g}s is too short: at least {BACKUP_INTERVAL_SECONDS_MIN:g}s"
        )
    if config.quota_backend_bytes < 0:
        raise ConfigError(f"--quota-backend-bytes must not be negative (got {config.quota_backend_bytes})")
    if config.memory_budget_bytes and config.memory_budget_bytes < limits.MEMORY_BUDGET_BYTES_MIN:
        raise ConfigError(
            f"--memory-budget-bytes={config.memory_budget_bytes} is too small: it covers the whole process, which "
            f"needs at least {limits.MEMORY_BUDGET_BYTES_MIN}; to limit the data, use --quota-backend-bytes"
        )
    if not 4 <= config.bcrypt_cost <= 31:
        raise ConfigError(f"--bcrypt-cost must be from 4 to 31 (set to {config.bcrypt_cost})")


def _check_compaction(config: Options) -> None:
    mode, retention = config.auto_compaction_mode, config.auto_compaction_retention
    if mode not in ("periodic", "revision"):
        raise ConfigError(f'unknown --auto-compaction-mode "{mode}"; expected periodic|revision')
    if mode == "revision" and not retention.isdecimal():
        raise ConfigError(f'--auto-compaction-retention="{retention}": expected a number of revisions in revision mode')
    if not retention.isdecimal():
        try:
            parse_duration(retention)
        except ValueError:
            raise ConfigError(
                f'--auto-compaction-retention: error parsing CompactionRetention: time: invalid duration "{retention}"'
                '; expected hours or a duration such as "30m"'
            ) from None


def _check_cluster(config: Options) -> None:
    """Check syntax only. Whether the flags match a cluster is checked at bootstrap, when there is no WAL yet."""
    try:
        parse_initial_cluster(config.initial_cluster)
    except ValueError as error:
        raise ConfigError(f"--initial-cluster={config.initial_cluster}: {error}") from None
    if config.initial_snapshot and config.initial_cluster_state == "existing":
        raise ConfigError(
            f"--initial-snapshot={config.initial_snapshot} is for a new cluster; a member that joins a running one "
            "(--initial-cluster-state=existing) gets its data from the others"
        )
    for name in ("listen_peer_urls", "initial_advertise_peer_urls"):
        if not getattr(config, name):
            raise ConfigError(f"--{name.replace('_', '-')} is empty; expected at least one URL for the other members")
