"""Node configuration: etcd's flags as the typed fields of a frozen dataclass.

Sources, in increasing priority: defaults; the environment (``ETCD_UPPER_SNAKE``, then ``KVSERVER_UPPER_SNAKE``);
command-line flags (``-x v``, ``--x v``, ``--x=v``); the YAML file in ``--config-file``, which replaces all others, as
in etcd. Embedders construct :class:`Config` directly and get the same validation, apart from checks across sources.

Every :class:`Config` instance is valid. Invalid input raises a :class:`~kvserver.errors.ConfigError` that names the
flag, the value and what was expected. This package does not open sockets or data directories, and does not log:
warnings for the operator are collected in :attr:`Config.notices`.

Start with ``options.py``.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from kvserver.config import checks, sources, tls
from kvserver.config.flag_parsing import address_of, parse_duration, parse_initial_cluster
from kvserver.config.options import (
    DEFAULT_NAME,
    DEFAULT_PEER_URL,
    PROGRESS_INTERVAL_SECONDS,
    RETENTION_NOT_SET,
    Options,
)
from kvserver.config.redaction import hide_logins
from kvserver.errors import ConfigError
from kvserver.security.settings import MEMBER_FILES, TlsSettings


@dataclass(frozen=True, slots=True, kw_only=True)
class Config(Options):
    """A validated node configuration. The fields are the flags in ``kvserver --help``, with underscores.

    Durations are float seconds, except ``heartbeat_interval`` and ``election_timeout``, in milliseconds as in etcd.

    Raises:
        ConfigError: A value is invalid. Also raised by ``dataclasses.replace``.
    """

    def __post_init__(self) -> None:
        if self.cert_dir and isinstance(self.cert_dir, str):
            for name, file in MEMBER_FILES.items():
                if not getattr(self, name):
                    object.__setattr__(self, name, str(Path(self.cert_dir, file)))
            object.__setattr__(self, "client_cert_auth", True)
        checks.validate(self)

    # Derived values shared by several components.

    @property
    def client_tls(self) -> TlsSettings:
        """The TLS settings for client connections."""
        return tls.settings(self, "", (*self.listen_client_urls, *self.listen_client_http_urls), self.data_path)

    @property
    def peer_tls(self) -> TlsSettings:
        """The TLS settings for peer connections."""
        return tls.settings(self, "peer-", self.listen_peer_urls, self.data_path)

    @property
    def has_own_peer_certificate(self) -> bool:
        """Whether the flags provide a peer certificate, so that the cluster does not need to issue one."""
        return bool(self.peer_cert_file or self.peer_auto_tls)

    @property
    def data_path(self) -> Path:
        """The data directory. Defaults to ``<name>.etcd``."""
        return Path(self.data_dir or f"{self.name}.etcd")

    @property
    def wal_path(self) -> Path:
        """The write-ahead log directory. Defaults to ``member/wal`` in the data directory."""
        return Path(self.wal_dir) if self.wal_dir else self.data_path / "member" / "wal"

    @property
    def quota_bytes(self) -> int:
        """The size limit of the store."""
        return self.quota_backend_bytes or 2 << 30

    @property
    def progress_interval_seconds(self) -> float:
        """The interval of progress notifications to idle watches. A flag value of 0 means the default, as in etcd."""
        return self.watch_progress_notify_interval or PROGRESS_INTERVAL_SECONDS

    @property
    def request_timeout_seconds(self) -> float:
        """How long a request may wait for the cluster: 5 s and two election timeouts, as in etcd."""
        return 5.0 + 2 * self.election_timeout / 1000

    @property
    def initial_members(self) -> dict[str, tuple[str, ...]]:
        """Peer URLs by member name, from ``initial_cluster``. Defaults to only this member."""
        if self.initial_cluster in ("", f"{DEFAULT_NAME}={DEFAULT_PEER_URL}"):
            return {self.name: self.initial_advertise_peer_urls}
        return parse_initial_cluster(self.initial_cluster)

    @property
    def auto_compaction_period_seconds(self) -> float:
        """Seconds of history that periodic auto compaction retains, or 0 if disabled."""
        if self.auto_compaction_mode != "periodic":
            return 0.0
        retention = self.auto_compaction_retention
        return float(retention) * 3600 if retention.isdecimal() else parse_duration(retention)

    @property
    def auto_compaction_revisions(self) -> int:
        """Number of revisions that revision-based auto compaction retains, or 0 if disabled."""
        return int(self.auto_compaction_retention) if self.auto_compaction_mode == "revision" else 0

    @property
    def compacts_under_pressure(self) -> bool:
        """Whether history is compacted when space runs low: with the ``auto`` policy, unless retention is set to 0."""
        is_zero = not (self.auto_compaction_period_seconds or self.auto_compaction_revisions)
        is_set = not isinstance(self.auto_compaction_retention, type(RETENTION_NOT_SET))
        return self.space_policy == "auto" and not (is_set and is_zero)

    @property
    def checkpoints_leases(self) -> bool:
        """Whether leases are checkpointed. Unless set by a flag, true with the ``auto`` space policy."""
        if self.lease_checkpoint is not None:
            return self.lease_checkpoint
        return self.lease_checkpoint_persist or self.space_policy == "auto"

    @property
    def peer_listen_urls(self) -> tuple[str, ...]:
        """The peer URLs to bind.

        With ephemeral client ports, the peer port also defaults to ephemeral, so that several nodes can share a host.
        """
        clients = [address_of(url) for url in self.listen_client_urls]
        if self.listen_peer_urls == (DEFAULT_PEER_URL,) and all(url.host and not url.port for url in clients):
            return ("http://127.0.0.1:0",)
        return self.listen_peer_urls

    def with_bound_peers(self, bound: Sequence[str]) -> Config:
        """Return the configuration with each peer port 0 replaced by the bound port.

        Args:
            bound: The URLs that were bound for :attr:`peer_listen_urls`.
        """
        if not any(url.endswith(":0") for url in self.peer_listen_urls):
            return self
        port = str(next(address_of(url).port for url in bound if address_of(url).host))
        advertised = tuple(url[:-1] + port if url.endswith(":0") else url for url in self.initial_advertise_peer_urls)
        if advertised == (DEFAULT_PEER_URL,):
            advertised = tuple(bound)
        own = f"{self.name}="
        words = [word.strip() for word in self.initial_cluster.split(",")]
        cluster = ",".join(word[:-1] + port if word.startswith(own) and word.endswith(":0") else word for word in words)
        return replace(
            self, listen_peer_urls=tuple(bound), initial_advertise_peer_urls=advertised, initial_cluster=cluster
        )

    def advertised_client_urls(self, bound: Sequence[str]) -> tuple[str, ...]:
        """Return the client URLs to advertise, given the bound URLs.

        Defaults to the bound URLs. An advertised port 0 is replaced by the bound port.
        """
        if not self.advertise_client_urls:
            return tuple(bound)
        ports = [address_of(url).port for url in bound if address_of(url).port]
        return tuple(
            url[:-1] + str(ports[0]) if url.endswith(":0") and ports else url for url in self.advertise_client_urls
        )

    @classmethod
    def load(cls, argv: Sequence[str], environ: Mapping[str, str]) -> Config:
        """Load the configuration from a command line and an environment.

        Args:
            argv: The command-line arguments without the program name.
            environ: The environment variables.

        Raises:
            UsageError: The command line cannot be parsed (exit code 2 in etcd).
            ConfigError: A value is invalid, or sources conflict (exit code 1).
        """
        # Many error messages quote a flag's value. Catch them all here, to remove any user name and password from them.
        try:
            values, notices = sources.read(argv, environ)
            config = cls(**values)  # type: ignore[arg-type]
        except ConfigError as error:
            error.args = (hide_logins(str(error)),)
            raise
        notices += (*tls.notices(config), *checks.notices(config))
        return replace(config, notices=tuple(map(hide_logins, notices)))
