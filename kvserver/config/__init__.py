"""The node's configuration: etcd's flags as the typed fields of one frozen value, and how they are read.

Sources, weakest first: defaults; the environment (``ETCD_UPPER_SNAKE``, then ``KVSERVER_UPPER_SNAKE``); command line
flags (``-x v``, ``--x v``, ``--x=v``); a YAML file given by ``--config-file``, which replaces all others, as in etcd.
An embedder builds :class:`Config` directly: the same checks run, except those about what was written where.

A :class:`Config` that exists is valid. Every refusal is a :class:`~kvserver.errors.ConfigError` that names the flag,
the value and what is expected. Nothing here opens a socket or a data directory, or writes a log: what an operator
should be told besides stands in :attr:`Config.notices`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from kvserver.config import checks, sources, tls
from kvserver.config.flag_parsing import (
    IGNORED,
    STREAMS_UNLIMITED,
    Address,
    Flag,
    T,
    UsageError,
    address_of,
    parse_bool,
    parse_duration,
    parse_initial_cluster,
    parse_text,
    parse_unsigned,
    parse_url,
    parse_urls,
    parse_words,
)
from kvserver.config.options import (
    DEFAULT_NAME,
    DEFAULT_PEER_URL,
    FLAGS,
    PROGRESS_INTERVAL_SECONDS,
    RETENTION_NOT_SET,
    Options,
)
from kvserver.config.sources import nearest
from kvserver.security.settings import MEMBER_FILES, TlsSettings

__all__ = [
    "FLAGS",
    "IGNORED",
    "STREAMS_UNLIMITED",
    "Address",
    "Config",
    "Flag",
    "T",
    "UsageError",
    "address_of",
    "nearest",
    "parse_bool",
    "parse_duration",
    "parse_initial_cluster",
    "parse_text",
    "parse_unsigned",
    "parse_url",
    "parse_urls",
    "parse_words",
]


@dataclass(frozen=True, slots=True, kw_only=True)
class Config(Options):
    """A valid configuration of one node; the fields are etcd's flags with underscores, which ``kvserver --help`` lists.

    Durations are seconds as float, except ``heartbeat_interval`` and ``election_timeout``: milliseconds, as in etcd.

    Raises:
        ConfigError: a value is not acceptable; also from ``dataclasses.replace``.
    """

    def __post_init__(self) -> None:
        if self.cert_dir and isinstance(self.cert_dir, str):
            for name, file in MEMBER_FILES.items():
                if not getattr(self, name):
                    object.__setattr__(self, name, str(Path(self.cert_dir, file)))
            object.__setattr__(self, "client_cert_auth", True)
        checks.validate(self)

    # What several parts of the node derive from the flags.

    @property
    def client_tls(self) -> TlsSettings:
        """The TLS settings of the clients' side."""
        return tls.settings(self, "", (*self.listen_client_urls, *self.listen_client_http_urls), self.data_path)

    @property
    def peer_tls(self) -> TlsSettings:
        """The TLS settings of the members' side."""
        return tls.settings(self, "peer-", self.listen_peer_urls, self.data_path)

    @property
    def has_own_peer_certificate(self) -> bool:
        """Whether the flags say what this member shows to the others, so that no cluster has to sign for it."""
        return bool(self.peer_cert_file or self.peer_auto_tls)

    @property
    def data_path(self) -> Path:
        """The data directory, ``<name>.etcd`` unless set."""
        return Path(self.data_dir or f"{self.name}.etcd")

    @property
    def wal_path(self) -> Path:
        """The directory of the write-ahead log, ``member/wal`` of the data directory unless set."""
        return Path(self.wal_dir) if self.wal_dir else self.data_path / "member" / "wal"

    @property
    def quota_bytes(self) -> int:
        """The size limit of the store."""
        return self.quota_backend_bytes or 2 << 30

    @property
    def progress_interval_seconds(self) -> float:
        """How long a watch may be idle before it hears of the store's revision; 0 means the default, as in etcd."""
        return self.watch_progress_notify_interval or PROGRESS_INTERVAL_SECONDS

    @property
    def request_timeout_seconds(self) -> float:
        """How long a request may wait for the cluster: 5 s and two election timeouts, as in etcd."""
        return 5.0 + 2 * self.election_timeout / 1000

    @property
    def initial_members(self) -> dict[str, tuple[str, ...]]:
        """Peer URLs by member name, as ``initial_cluster`` says; only this member if that is not set."""
        if self.initial_cluster in ("", f"{DEFAULT_NAME}={DEFAULT_PEER_URL}"):
            return {self.name: self.initial_advertise_peer_urls}
        return parse_initial_cluster(self.initial_cluster)

    @property
    def auto_compaction_period_seconds(self) -> float:
        """Periodic auto compaction: how much history is kept; 0 when off."""
        if self.auto_compaction_mode != "periodic":
            return 0.0
        retention = self.auto_compaction_retention
        return float(retention) * 3600 if retention.isdecimal() else parse_duration(retention)

    @property
    def auto_compaction_revisions(self) -> int:
        """Auto compaction by revision: how many are kept; 0 when off."""
        return int(self.auto_compaction_retention) if self.auto_compaction_mode == "revision" else 0

    @property
    def compacts_under_pressure(self) -> bool:
        """Whether history is compacted when space is short: under the policy ``auto``, unless the retention is 0."""
        is_zero = not (self.auto_compaction_period_seconds or self.auto_compaction_revisions)
        is_set = not isinstance(self.auto_compaction_retention, type(RETENTION_NOT_SET))
        return self.space_policy == "auto" and not (is_set and is_zero)

    @property
    def checkpoints_leases(self) -> bool:
        """Whether leases are checkpointed: as the flags say, and otherwise under the space policy ``auto``."""
        if self.lease_checkpoint is not None:
            return self.lease_checkpoint
        return self.lease_checkpoint_persist or self.space_policy == "auto"

    @property
    def peer_listen_urls(self) -> tuple[str, ...]:
        """The URLs to bind for the other members.

        A node on free client ports gets a free peer port too, unless one was given: several live beside each other.
        """
        clients = [address_of(url) for url in self.listen_client_urls]
        if self.listen_peer_urls == (DEFAULT_PEER_URL,) and all(url.host and not url.port for url in clients):
            return ("http://127.0.0.1:0",)
        return self.listen_peer_urls

    def with_bound_peers(self, bound: Sequence[str]) -> Config:
        """Return the configuration with the peer ports that were really bound in place of ports 0.

        Args:
            bound: the URLs that :attr:`peer_listen_urls` became.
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
        """Return the client URLs to publish, given the URLs the listener really has.

        Without ``advertise_client_urls`` these are the bound ones; an advertised port 0 becomes the bound port.
        """
        if not self.advertise_client_urls:
            return tuple(bound)
        ports = [address_of(url).port for url in bound if address_of(url).port]
        return tuple(
            url[:-1] + str(ports[0]) if url.endswith(":0") and ports else url for url in self.advertise_client_urls
        )

    @classmethod
    def load(cls, argv: Sequence[str], environ: Mapping[str, str]) -> Config:
        """Build the configuration of a process.

        Args:
            argv: command line arguments without the program's name.
            environ: environment variables.

        Raises:
            UsageError: the command line cannot be read (exit code 2 in etcd).
            ConfigError: a value is refused, or sources contradict each other (exit code 1).
        """
        values, notices = sources.read(argv, environ)
        config = cls(**values)  # type: ignore[arg-type]
        return replace(config, notices=(*notices, *tls.notices(config), *checks.notices(config)))
