"""Every flag of etcd 3.7.4 is known: it works, changes nothing and says so, or is refused with the reason."""

from __future__ import annotations

import re
import subprocess
from math import inf
from pathlib import Path

import pytest

from kvserver.config import Config
from kvserver.errors import ConfigError
from kvserver.server import _wire_limits
from tests.support.etcd import OLD, newest

FLAG = re.compile(r"^  --([a-z0-9-]+)(?: '?([^'\n]*)'?)?$", re.MULTILINE)

MEANT_OTHERWISE = {
    "data-dir": "",  # The help text shows `${name}.etcd`.
    "max-concurrent-streams": "4294967295",  # The help text shows `math.MaxUint32`.
}
"""Defaults that the help text shows in words."""


@pytest.fixture(scope="module")
def flags() -> dict[str, str]:
    """The flags in etcd's own help, with their defaults."""
    if newest() == OLD:
        pytest.skip("there is no etcd 3.7 without Go")
    done = subprocess.run([newest().etcd, "--help"], capture_output=True, text=True, check=True)
    found = dict(FLAG.findall(done.stdout + done.stderr))
    assert len(found) > 100
    return {**found, **MEANT_OTHERWISE}


@pytest.mark.slow
def test_config_accepts_every_etcd_flag_with_its_default_value(flags: dict[str, str]) -> None:
    given = [f"--{name}={value}" for name, value in flags.items() if value]
    config = Config.load(given, {})
    assert config.heartbeat_interval == 100


@pytest.mark.slow
def test_config_recognizes_every_upstream_flag(flags: dict[str, str]) -> None:
    refused = {}
    for name, default in flags.items():
        value = "true" if default in ("", "true", "false") and name not in MEANT_OTHERWISE else default
        try:
            Config.load([f"--{name}={value}"], {})
        except ConfigError as error:
            refused[name] = str(error)
    assert not {name: text for name, text in refused.items() if "not defined" in text}


@pytest.mark.parametrize(
    ("flag", "effect"),
    [
        ("--grpc-keepalive-interval=0s", lambda config: _wire_limits(config, 65535).keepalive_interval_seconds == inf),
        ("--grpc-keepalive-timeout=0s", lambda config: _wire_limits(config, 65535).keepalive_timeout_seconds == inf),
        ("--grpc-keepalive-min-time=0s", lambda config: _wire_limits(config, 65535).ping_min_seconds == 0),
        ("--watch-progress-notify-interval=0s", lambda config: config.progress_interval_seconds == 600),
        ("--quota-backend-bytes=0", lambda config: config.quota_bytes == 2 << 30),
        ("--corrupt-check-time=0s", lambda config: config.corrupt_check_time == 0),
        ("--auto-compaction-retention=0", lambda config: config.auto_compaction_period_seconds == 0),
        ("--max-learners=0", lambda config: config.max_learners == 0),
        ("--snapshot-catchup-entries=0", lambda config: config.snapshot_catchup_entries == 0),
    ],
)
def test_server_flags_set_to_zero_have_their_documented_effect(flag: str, effect: object) -> None:
    assert callable(effect)
    assert effect(Config.load([flag], {}))


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ("", True),
        ("--experimental-enable-lease-checkpoint=false", False),
        ("--space-policy=etcd", False),
        ("--space-policy=etcd --experimental-enable-lease-checkpoint", True),
        ("--space-policy=etcd --experimental-enable-lease-checkpoint-persist", True),
        ("--space-policy=etcd --feature-gates=LeaseCheckpoint=true,LeaseCheckpointPersist=true", True),
    ],
)
def test_lease_checkpointing_is_set_by_its_flags_and_otherwise_by_the_space_policy_flag(
    flags: str, expected: bool
) -> None:
    config = Config.load(flags.split(), {})
    assert config.checkpoints_leases is expected
    assert not any("ignored" in notice for notice in config.notices)


def test_feature_gates_set_the_matching_flags() -> None:
    config = Config.load(["--feature-gates=InitialCorruptCheck=true,CompactHashCheck=true,PriorityRequest=true"], {})
    assert config.initial_corrupt_check
    assert config.compact_hash_check
    assert any("PriorityRequest has no effect" in notice for notice in config.notices)
    config = Config.load([], {"ETCD_FEATURE_GATES": "InitialCorruptCheck=true"})
    assert config.initial_corrupt_check


@pytest.mark.parametrize(
    ("gates", "said"),
    [
        ("InitialCorupCheck=true", "unrecognized feature gate: InitialCorupCheck (expected InitialCorruptCheck)"),
        ("InitialCorruptCheck", "missing bool value for InitialCorruptCheck"),
        ("InitialCorruptCheck=yes", "missing bool value for InitialCorruptCheck"),
    ],
)
def test_malformed_feature_gates_are_rejected(gates: str, said: str) -> None:
    with pytest.raises(ConfigError, match=re.escape(said)):
        Config.load([f"--feature-gates={gates}"], {})


SAMPLE = """
name: default
data-dir:
wal-dir:
snapshot-count: 10000
quota-backend-bytes: 0
listen-peer-urls: http://localhost:2380
listen-client-urls: http://localhost:2379
max-snapshots: 5
cors:
initial-advertise-peer-urls: http://localhost:2380
advertise-client-urls: http://localhost:2379
discovery:
discovery-fallback: proxy
strict-reconfig-check: false
enable-pprof: true
proxy: 'off'
proxy-failure-wait: 5000
client-transport-security:
  cert-file:
  client-cert-auth: false
  auto-tls: false
peer-transport-security:
  cert-file:
  client-cert-auth: false
self-signed-cert-validity: 1
log-level: debug
logger: zap
log-outputs: [stderr]
auto-compaction-mode: periodic
auto-compaction-retention: "1"
cipher-suites: [TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256, TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384]
tls-min-version: TLS1.2
tls-max-version: TLS1.3
"""
"""The settings of the sample file that etcd comes with."""


def test_config_loads_the_settings_of_etcds_sample_file(tmp_path: Path) -> None:
    path = tmp_path / "etcd.conf.yml"
    path.write_text(SAMPLE)
    config = Config.load([f"--config-file={path}"], {})
    assert (config.log_level, config.strict_reconfig_check) == ("debug", False)
    assert config.auto_compaction_period_seconds == 3600
    assert config.client_tls.cipher_suites == config.peer_tls.cipher_suites != ()
