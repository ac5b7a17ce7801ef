"""All node flags with their names, parsers, defaults and help texts."""

from __future__ import annotations

from dataclasses import dataclass, field, fields
from typing import cast

from kvserver import limits
from kvserver.config.flag_parsing import (
    AUTH,
    CLUSTERING,
    CORRUPTION,
    LOGGING,
    MEMBER,
    MONITORING,
    NO_DISCOVERY,
    OURS,
    SECURITY,
    STREAMS_UNLIMITED,
    Flag,
    flag,
    level_of,
    one_of,
    parse_bool,
    parse_duration,
    parse_text,
    parse_unsigned,
    parse_urls,
    parse_words,
)
from kvserver.limits import SLOW_REQUEST_SECONDS

DEFAULT_NAME = "default"
DEFAULT_CLIENT_URL = "http://localhost:2379"
DEFAULT_PEER_URL = "http://localhost:2380"
LOG_LEVELS = ("debug", "info", "warn", "error", "panic", "fatal")
PROGRESS_INTERVAL_SECONDS = 600.0
SPACE_POLICIES = ("auto", "etcd")


class _NotSet(str):
    """A default that is distinguishable from the same string passed explicitly."""


RETENTION_NOT_SET: str = _NotSet("0")


# Only ``Config`` is instantiated, and it generates its own methods. With this many fields, that is slow to do twice.
@dataclass(frozen=True, slots=True, kw_only=True, init=False, repr=False, eq=False)
class Options:
    """The unvalidated values of all flags. See :class:`~kvserver.config.Config`."""

    name: str = flag(DEFAULT_NAME, parse_text, MEMBER, "Human-readable name for this member.")
    data_dir: str = flag("", parse_text, MEMBER, "Path to the data directory.", shown="${name}.etcd")
    wal_dir: str = flag("", parse_text, MEMBER, "Path to the dedicated wal directory.")
    snapshot_count: int = flag(
        10_000, parse_unsigned, MEMBER, "Number of committed transactions to trigger a snapshot to disk."
    )
    snapshot_catchup_entries: int = flag(
        limits.SNAPSHOT_CATCHUP_ENTRIES,
        parse_unsigned,
        MEMBER,
        "Number of entries for a slow follower to catch up after compacting the raft storage entries.",
        aliases=("experimental-snapshot-catchup-entries",),
    )
    heartbeat_interval: int = flag(100, parse_unsigned, MEMBER, "Time (in milliseconds) of a heartbeat interval.")
    election_timeout: int = flag(
        1000, parse_unsigned, MEMBER, "Time (in milliseconds) for an election to timeout; at least 5 heartbeats."
    )
    listen_peer_urls: tuple[str, ...] = flag(
        (DEFAULT_PEER_URL,), parse_urls, MEMBER, "List of URLs to listen on for peer traffic."
    )
    listen_client_urls: tuple[str, ...] = flag(
        (DEFAULT_CLIENT_URL,), parse_urls, MEMBER, "List of URLs to listen on for client traffic (gRPC and HTTP)."
    )
    listen_client_http_urls: tuple[str, ...] = flag(
        (),
        parse_urls,
        MEMBER,
        "List of URLs to listen on for HTTP client traffic. If set, the client URLs serve only gRPC.",
    )
    max_snapshots: int = flag(
        5,
        parse_unsigned,
        MEMBER,
        "Maximum number of snapshot files to retain.",
        idle=f"{limits.SNAPSHOTS_KEPT} are kept, the newest and one to fall back on",
    )
    max_wals: int = flag(
        5,
        parse_unsigned,
        MEMBER,
        "Maximum number of wal files to retain.",
        idle="those that a kept snapshot needs are kept",
    )
    quota_backend_bytes: int = flag(
        0, parse_unsigned, MEMBER, "Size limit of the store in bytes, history included (0 is 2 GiB)."
    )
    memory_budget_bytes: int = flag(
        0,
        parse_unsigned,
        MEMBER,
        "Memory budget of the process (0 is the lowest of cgroup limit, RLIMIT_AS and physical memory).",
    )
    space_policy: str = flag(
        "auto",
        one_of(*SPACE_POLICIES),
        MEMBER,
        "Behavior when the store fills up: 'auto' compacts, keeps a reserve and recovers; 'etcd' stops writes.",
    )
    lease_checkpoint: bool | None = flag(
        None,
        parse_bool,
        MEMBER,
        "Checkpoint the remaining TTL of leases, so that restarts and elections do not reset it.",
        shown="on with --space-policy=auto",
        aliases=("experimental-enable-lease-checkpoint",),
    )
    lease_checkpoint_persist: bool = flag(
        False,
        parse_bool,
        MEMBER,
        "Implies --lease-checkpoint; checkpoints are always persisted.",
        aliases=("experimental-enable-lease-checkpoint-persist",),
    )
    max_txn_ops: int = flag(
        limits.TXN_OPERATIONS_MAX, parse_unsigned, MEMBER, "Maximum number of operations permitted in a transaction."
    )
    max_request_bytes: int = flag(
        limits.REQUEST_BYTES_MAX, parse_unsigned, MEMBER, "Maximum client request size in bytes the server will accept."
    )
    max_concurrent_streams: int = flag(
        STREAMS_UNLIMITED,
        parse_unsigned,
        MEMBER,
        f"Maximum concurrent streams per client connection (the default means {limits.WIRE_STREAMS_MAX}).",
    )
    grpc_keepalive_min_time: float = flag(
        5.0, parse_duration, MEMBER, "Minimum interval a client should wait before pinging the server.", shown="5s"
    )
    grpc_keepalive_interval: float = flag(
        7200.0, parse_duration, MEMBER, "Interval of server-to-client pings on idle connections (0: none).", shown="2h"
    )
    grpc_keepalive_timeout: float = flag(
        20.0, parse_duration, MEMBER, "Time to wait for a keepalive ping response (0: no limit).", shown="20s"
    )
    socket_reuse_port: bool = flag(
        False, parse_bool, MEMBER, "Set SO_REUSEPORT on listeners, allowing rebinding of a port already in use."
    )
    socket_reuse_address: bool = flag(
        False, parse_bool, MEMBER, "Set SO_REUSEADDR on listeners.", idle="on Unix it is always set, as Go does"
    )

    initial_advertise_peer_urls: tuple[str, ...] = flag(
        (DEFAULT_PEER_URL,), parse_urls, CLUSTERING, "List of this member's peer URLs to advertise to the cluster."
    )
    initial_cluster: str = flag(
        "",
        parse_text,
        CLUSTERING,
        "Initial cluster configuration for bootstrapping.",
        shown="default=" + DEFAULT_PEER_URL,
    )
    initial_cluster_state: str = flag(
        "new", one_of("new", "existing"), CLUSTERING, "Initial cluster state ('new' or 'existing')."
    )
    initial_cluster_token: str = flag(
        "etcd-cluster", parse_text, CLUSTERING, "Initial cluster token for the cluster during bootstrap."
    )
    initial_snapshot: str = flag(
        "",
        parse_text,
        CLUSTERING,
        "kvserver or etcd snapshot to bootstrap a new cluster from; all initial members need the same file.",
    )
    advertise_client_urls: tuple[str, ...] = flag(
        (),
        parse_urls,
        CLUSTERING,
        "List of this member's client URLs to advertise to the public.",
        shown=DEFAULT_CLIENT_URL,
    )
    strict_reconfig_check: bool = flag(
        True, parse_bool, CLUSTERING, "Reject reconfiguration requests that would cause quorum loss."
    )
    pre_vote: bool = flag(True, parse_bool, CLUSTERING, "Run an additional Raft election phase.")
    discovery: str = flag(
        "", parse_text, CLUSTERING, "Discovery URL used to bootstrap the cluster.", refusal=NO_DISCOVERY
    )
    discovery_srv: str = flag(
        "", parse_text, CLUSTERING, "DNS srv domain used to bootstrap the cluster.", refusal=NO_DISCOVERY
    )
    discovery_srv_name: str = flag(
        "", parse_text, CLUSTERING, "Suffix to the dns srv name queried when bootstrapping.", refusal=NO_DISCOVERY
    )
    discovery_endpoints: tuple[str, ...] = flag(
        (), parse_words, CLUSTERING, "Endpoints of the discovery service.", refusal=NO_DISCOVERY
    )
    discovery_token: str = flag("", parse_text, CLUSTERING, "Token of the discovery service.", refusal=NO_DISCOVERY)
    discovery_cert: str = flag(
        "", parse_text, CLUSTERING, "Certificate file for the discovery service.", refusal=NO_DISCOVERY
    )
    discovery_key: str = flag("", parse_text, CLUSTERING, "Key file for the discovery service.", refusal=NO_DISCOVERY)
    discovery_cacert: str = flag("", parse_text, CLUSTERING, "CA file of the discovery service.", refusal=NO_DISCOVERY)
    discovery_user: str = flag("", parse_text, CLUSTERING, "User of the discovery service.", refusal=NO_DISCOVERY)
    discovery_password: str = flag(
        "", parse_text, CLUSTERING, "Password of the discovery service.", refusal=NO_DISCOVERY
    )
    max_learners: int = flag(
        limits.LEARNERS_MAX,
        parse_unsigned,
        CLUSTERING,
        "Maximum number of learners in the cluster.",
        aliases=("experimental-max-learners",),
    )
    force_new_cluster: bool = flag(
        False, parse_bool, CLUSTERING, "Force to create a new one-member cluster from this member's data."
    )
    auto_compaction_mode: str = flag(
        "periodic", parse_text, CLUSTERING, "Interpret 'auto-compaction-retention' as one of: periodic|revision."
    )
    auto_compaction_retention: str = flag(
        RETENTION_NOT_SET,
        parse_text,
        CLUSTERING,
        "Auto compaction retention: hours or a duration, or revisions. An explicit 0 disables all automatic "
        "compaction, also when space is short.",
    )

    cert_file: str = flag("", parse_text, SECURITY, "Path to the client server TLS cert file.")
    key_file: str = flag("", parse_text, SECURITY, "Path to the client server TLS key file.")
    trusted_ca_file: str = flag(
        "",
        parse_text,
        SECURITY,
        "Path to the client server TLS trusted CA cert file; clients must then present a cert signed by it.",
        aliases=("ca-file",),
    )
    client_cert_auth: bool = flag(
        False, parse_bool, SECURITY, "Enable client cert authentication; implied by --trusted-ca-file."
    )
    client_crl_file: str = flag("", parse_text, SECURITY, "Path to the client certificate revocation list file.")
    client_cert_allowed_cn: str = flag(
        "", parse_text, SECURITY, "Comma-separated list of allowed CNs for client cert authentication."
    )
    client_cert_allowed_hostname: str = flag(
        "", parse_text, SECURITY, "Comma-separated list of allowed SAN hostnames for client cert authentication."
    )
    client_cert_file: str = flag(
        "", parse_text, SECURITY, "Path to the client cert file that --console uses; otherwise the cert file is used."
    )
    client_key_file: str = flag("", parse_text, SECURITY, "Path to the client key file that --console uses.")
    auto_tls: bool = flag(
        False, parse_bool, SECURITY, "Client TLS using generated certificates (encryption without authentication)."
    )
    peer_cert_file: str = flag("", parse_text, SECURITY, "Path to the peer server TLS cert file.")
    peer_key_file: str = flag("", parse_text, SECURITY, "Path to the peer server TLS key file.")
    peer_trusted_ca_file: str = flag(
        "",
        parse_text,
        SECURITY,
        "Path to the peer server TLS trusted CA file; peers must then present a cert signed by it.",
        aliases=("peer-ca-file",),
    )
    peer_client_cert_auth: bool = flag(
        False,
        parse_bool,
        SECURITY,
        "Enable peer client cert authentication; implied by --peer-trusted-ca-file.",
    )
    peer_crl_file: str = flag("", parse_text, SECURITY, "Path to the peer certificate revocation list file.")
    peer_cert_allowed_cn: str = flag(
        "", parse_text, SECURITY, "Comma-separated list of allowed CNs for inter-peer TLS authentication."
    )
    peer_cert_allowed_hostname: str = flag(
        "", parse_text, SECURITY, "Comma-separated list of allowed SAN hostnames for inter-peer TLS authentication."
    )
    peer_client_cert_file: str = flag(
        "", parse_text, SECURITY, "Path to an explicit peer client TLS cert file; otherwise the peer cert file is used."
    )
    peer_client_key_file: str = flag("", parse_text, SECURITY, "Path to an explicit peer client TLS key file.")
    peer_auto_tls: bool = flag(
        False, parse_bool, SECURITY, "Peer TLS using generated certificates (encryption without authentication)."
    )
    peer_skip_client_san_verification: bool = flag(
        False,
        parse_bool,
        SECURITY,
        "Skip verifying that a peer's certificate matches the address it connects from.",
        aliases=("experimental-peer-skip-client-san-verification",),
    )
    self_signed_cert_validity: int = flag(
        1, parse_unsigned, SECURITY, "Validity in years of generated certificates; they are renewed automatically."
    )
    tls_min_version: str = flag(
        "TLS1.2",
        one_of("TLS1.2", "TLS1.3"),
        SECURITY,
        "Minimum TLS version supported.",
    )
    tls_max_version: str = flag(
        "",
        one_of("", "TLS1.2", "TLS1.3"),
        SECURITY,
        "Maximum TLS version supported (empty: newest).",
    )
    cipher_suites: tuple[str, ...] = flag(
        (),
        parse_words,
        SECURITY,
        "Comma-separated list of supported TLS cipher suites.",
    )
    cors: tuple[str, ...] = flag(
        ("*",),
        parse_words,
        SECURITY,
        "Comma-separated whitelist of origins for CORS (empty or * means allow all). Requests from other "
        "origins are rejected.",
    )
    host_whitelist: tuple[str, ...] = flag(
        ("*",), parse_words, SECURITY, "Acceptable hostnames of HTTP client requests (empty or * means allow all)."
    )

    auth_token: str = flag(
        "simple",
        parse_text,
        AUTH,
        "Specify a v3 authentication token type and its options ('simple' or 'jwt').",
    )
    bcrypt_cost: int = flag(10, parse_unsigned, AUTH, "Cost of hashing passwords with bcrypt, 4 to 31.")
    auth_token_ttl: int = flag(300, parse_unsigned, AUTH, "Lifetime (in seconds) of a simple auth token.")

    metrics: str = flag(
        "basic",
        one_of("basic", "extensive"),
        MONITORING,
        "Level of detail for metrics; 'extensive' adds gRPC latency histograms.",
    )
    listen_metrics_urls: tuple[str, ...] = flag(
        (), parse_urls, MONITORING, "List of URLs to listen on for the metrics and health endpoints."
    )
    warning_apply_duration: float = flag(
        0.1,
        parse_duration,
        MONITORING,
        "Warn when a request takes longer than this to apply.",
        shown="100ms",
        aliases=("experimental-warning-apply-duration",),
    )
    warning_unary_request_duration: float = flag(
        SLOW_REQUEST_SECONDS,
        parse_duration,
        MONITORING,
        "Warn, with a timing breakdown, when a unary request takes longer than this (0: the default).",
        shown="300ms",
        aliases=("experimental-warning-unary-request-duration",),
    )
    watch_progress_notify_interval: float = flag(
        PROGRESS_INTERVAL_SECONDS,
        parse_duration,
        MONITORING,
        "Interval of progress notifications to idle watchers.",
        shown="10m",
        aliases=("experimental-watch-progress-notify-interval",),
    )

    log_level: str = flag(
        "info", level_of(*LOG_LEVELS), LOGGING, "Log level: debug, info, warn, error, panic or fatal."
    )
    log_format: str = flag(
        "",
        one_of("", "json", "console"),
        LOGGING,
        "Log format, 'json' or 'console' (empty: console on a terminal, json elsewhere).",
    )
    log_outputs: tuple[str, ...] = flag(
        ("default",),
        parse_words,
        LOGGING,
        "Comma-separated list of log targets: default, stderr, stdout or file paths.",
    )

    initial_corrupt_check: bool = flag(
        False,
        parse_bool,
        CORRUPTION,
        "Compare hashes with the other members before serving.",
        aliases=("experimental-initial-corrupt-check",),
    )
    corrupt_check_time: float = flag(
        0.0,
        parse_duration,
        CORRUPTION,
        "Interval between hash comparisons with the other members (0: disabled).",
        shown="0s",
        aliases=("experimental-corrupt-check-time",),
    )
    compact_hash_check: bool = flag(
        False,
        parse_bool,
        CORRUPTION,
        "Compare hashes of compacted revisions with the other members.",
        aliases=("compact-hash-check-enabled", "experimental-compact-hash-check-enabled"),
    )
    compact_hash_check_time: float = flag(
        60.0,
        parse_duration,
        CORRUPTION,
        "Interval between compact hash checks.",
        shown="1m",
        aliases=("experimental-compact-hash-check-time",),
    )
    join: tuple[str, ...] = flag(
        (),
        parse_words,
        OURS,
        "Peer addresses (HOST or HOST:PORT) of the cluster to bootstrap, join or rejoin, with TLS.",
    )
    token_file: str = flag(
        "", parse_text, OURS, "Path to the join token from 'kvserver token create'; required by --join."
    )
    cluster_size: int = flag(
        0, parse_unsigned, OURS, "Number of initial members, when --join is a single DNS name for all of them."
    )
    replace_after: float = flag(
        300.0,
        parse_duration,
        OURS,
        "Replace a voter with a spare after it is unreachable for this long (0: never).",
        shown="5m",
    )
    tls_san: tuple[str, ...] = flag(
        (), parse_words, OURS, "Extra host names and IP addresses for this member's cluster-issued certificate."
    )
    cert_dir: str = flag(
        "", parse_text, OURS, "Directory written by 'kvserver cert member'; sets the client and peer TLS files."
    )
    backup_dir: str = flag("", parse_text, OURS, "Directory for this member's scheduled backups (empty: disabled).")
    backup_interval: float = flag(21_600.0, parse_duration, OURS, "Interval between scheduled backups.", shown="6h")
    backup_keep: int = flag(8, parse_unsigned, OURS, "Number of backups to keep.")
    console: bool = flag(False, parse_bool, OURS, "Serve the web console in a separate process; see kvctl console.")
    console_listen: str = flag(
        "", parse_text, OURS, "Listen address of the web console.", shown="127.0.0.1:8379, or a free port"
    )
    unsafe_no_fsync: bool = flag(
        False,
        parse_bool,
        OURS,
        "Disables fsync: unsafe, will cause data loss; for throw-away tests.",
        idle="every write is synced",
    )

    notices: tuple[str, ...] = field(default=(), compare=False, repr=False)
    """Warnings to log at startup: flags without effect, shadowed variables, unusual sizes."""


FLAGS: dict[str, tuple[str, Flag[object]]] = {}
"""Every flag with an effect, aliases included: name -> (field of Config, Flag)."""
for _field in fields(Options):
    if "flag" in _field.metadata:
        _spec = cast("Flag[object]", _field.metadata["flag"])
        for _name in (_field.name.replace("_", "-"), *_spec.aliases):
            FLAGS[_name] = (_field.name, _spec)
