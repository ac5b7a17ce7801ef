"""The configuration: every source, which one wins, and what each refusal says."""

from __future__ import annotations

import dataclasses
from pathlib import Path

import pytest

from kvserver.config import Config
from kvserver.config.flag_parsing import IGNORED, Address, UsageError, address_of, parse_duration
from kvserver.config.options import FLAGS
from kvserver.errors import ConfigError


def load(*argv: str, **environ: str) -> Config:
    return Config.load(argv, environ)


def test_server_config_defaults_match_etcd() -> None:
    config = load()
    assert config.name == "default"
    assert config.data_path == Path("default.etcd")
    assert config.listen_client_urls == ("http://localhost:2379",)
    assert config.advertise_client_urls == ("http://localhost:2379",)
    assert (config.heartbeat_interval, config.election_timeout) == (100, 1000)
    assert (config.max_txn_ops, config.max_request_bytes) == (128, 1_572_864)
    assert (config.grpc_keepalive_min_time, config.grpc_keepalive_interval, config.grpc_keepalive_timeout) == (
        5,
        7200,
        20,
    )
    assert config.quota_bytes == 2 << 30
    assert config.pre_vote
    assert config.strict_reconfig_check
    assert config.notices == ()
    assert config.request_timeout_seconds == 7.0


@pytest.mark.parametrize(
    "argv", [("-name", "n1"), ("--name", "n1"), ("-name=n1",), ("--name=n1",), ("--name", "x", "--name=n1")]
)
def test_flags_accept_every_go_syntax(argv: tuple[str, ...]) -> None:
    assert load(*argv).name == "n1"


@pytest.mark.parametrize(
    ("argv", "expected"),
    [
        (("--pre-vote",), True),
        (("--pre-vote=false",), False),
        (("-pre-vote=F",), False),
        (("--pre-vote=1",), True),
        (("--pre-vote", "--name", "x"), True),
    ],
)
def test_bool_flag_takes_a_value_only_after_an_equals_sign(argv: tuple[str, ...], expected: bool) -> None:
    assert load(*argv).pre_vote is expected


def test_flag_values_are_parsed_into_their_types() -> None:
    config = load(
        "--snapshot-count",
        "0x10",
        "--grpc-keepalive-min-time",
        "1m30s",
        "--quota-backend-bytes=4096",
        "--cors",
        "b,a,a",
    )
    assert config.snapshot_count == 16
    assert config.grpc_keepalive_min_time == 90.0
    assert config.quota_bytes == 4096
    assert config.cors == ("a", "b")


def test_url_list_flags_are_sorted_and_deduplicated() -> None:
    config = load(
        "--listen-client-urls=http://127.0.0.1:3, http://127.0.0.1:1,http://127.0.0.1:3",
        "--advertise-client-urls=http://h:1",
    )
    assert config.listen_client_urls == ("http://127.0.0.1:1", "http://127.0.0.1:3")


def test_kvserver_environment_variable_overrides_the_legacy_prefix() -> None:
    assert load(ETCD_NAME="a").name == "a"
    assert load(KVSERVER_NAME="b").name == "b"
    config = load(ETCD_NAME="a", KVSERVER_NAME="b", ETCD_PRE_VOTE="false")
    assert config.name == "b"
    assert not config.pre_vote
    assert config.notices == ("ETCD_NAME is overridden by KVSERVER_NAME",)


@pytest.mark.parametrize("variable", ["ETCD_JOIN", "ETCD_TOKEN_FILE", "ETCD_CLUSTER_SIZE"])
def test_cluster_join_environment_variable_without_join_and_token_file_is_ignored_with_a_warning(variable: str) -> None:
    assert load(**{variable: "3"}).notices == (f"{variable} has no effect without both --join and --token-file",)
    assert load(ETCD_JOIN="127.0.0.1", ETCD_TOKEN_FILE="t").join == ("127.0.0.1",)


def test_empty_environment_variable_counts_as_unset() -> None:
    assert load(ETCD_NAME="", ETCD_SNAPSHOT_COUNT="").name == "default"


def test_setting_given_as_both_flag_and_environment_variable_is_an_error_as_in_etcd() -> None:
    with pytest.raises(ConfigError, match=r"ETCD_NAME and --name are both set"):
        load("--name", "a", ETCD_NAME="b")


def test_unknown_environment_variable_only_warns() -> None:
    (notice,) = load(ETCD_BOGUS="1").notices
    assert notice == "unrecognized environment variable: ETCD_BOGUS"
    (notice,) = load(KVSERVER_NAMES="1").notices
    assert "did you mean --name?" in notice


@pytest.mark.parametrize(
    ("line", "advertised"),
    [
        ("", "http://127.0.0.1:1"),
        ("advertise-client-urls:", "http://127.0.0.1:1"),
        ("advertise-client-urls: ''", "http://127.0.0.1:1"),
        ("advertise-client-urls: http://a:2", "http://a:2"),
    ],
)
def test_configuration_file_advertises_its_client_urls_unless_it_names_others(
    tmp_path: Path, line: str, advertised: str
) -> None:
    path = tmp_path / "etcd.yaml"
    path.write_text(f"listen-client-urls: http://127.0.0.1:1\n{line}\n")
    assert load("--config-file", str(path)).advertise_client_urls == (advertised,)


@pytest.mark.parametrize(
    "line",
    [
        "client-transport-security:",
        "peer-transport-security:",
        "auto-compaction-mode: ''",
        "auto-compaction-retention: ''",
        "metrics: ''",
        "tls-min-version: ''",
    ],
)
def test_empty_section_or_setting_in_a_file_means_the_default(tmp_path: Path, line: str) -> None:
    path = tmp_path / "etcd.yaml"
    path.write_text(line)
    assert dataclasses.replace(load("--config-file", str(path)), notices=()) == load()


def test_configuration_file_with_join_leaves_the_advertised_urls_to_the_bootstrap(tmp_path: Path) -> None:
    path = tmp_path / "kvserver.yaml"
    path.write_text("listen-client-urls: https://0.0.0.0:1\njoin: a,b,c\ntoken-file: join.token\n")
    assert load("--config-file", str(path)).advertise_client_urls == ()


def test_a_configuration_file_replaces_flags_and_environment(tmp_path: Path) -> None:
    path = tmp_path / "kvserver.yaml"
    path.write_text(
        "name: from-file\nsnapshot-count: 5\npre-vote: false\ngrpc-keepalive-interval: 1h\n"
        "grpc-keepalive-timeout: 3000000000\nlog-outputs: [stderr]\nenable-v2: true\n"
        "listen-client-urls: http://127.0.0.1:1\nadvertise-client-urls: http://127.0.0.1:1\n"
    )
    config = load("--config-file", str(path), "--name", "flag", ETCD_SNAPSHOT_COUNT="7")
    assert (config.name, config.snapshot_count, config.pre_vote) == ("from-file", 5, False)
    assert (config.grpc_keepalive_interval, config.grpc_keepalive_timeout) == (3600, 3)
    assert config.log_outputs == ("stderr",)
    assert "have no effect: --name" in config.notices[0]
    assert "enable-v2 has no effect" in config.notices[1]
    assert load(ETCD_CONFIG_FILE=str(path)).name == "from-file"


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("name: [a", "is not YAML"),
        ("- name", "must hold a mapping"),
        ("nam: a", r"nam: no such setting \(did you mean --name\?\)"),
        ("snapshot-count: abc", 'invalid value "abc" for .*snapshot-count: expected a whole number'),
        ("name: {a: 1}", "expected a single value, found dict"),
        ("client-transport-security: {cert-fil: x}", r"cert-fil: no such setting \(did you mean --cert-file\?\)"),
        ("!!python/object/apply:os.system [x]", "is not YAML"),
    ],
)
def test_invalid_config_file_is_rejected_with_its_name(tmp_path: Path, text: str, message: str) -> None:
    path = tmp_path / "bad.yaml"
    path.write_text(text)
    with pytest.raises(ConfigError, match=message) as caught:
        load("--config-file", str(path))
    assert "bad.yaml" in str(caught.value) or "not supported" in str(caught.value)


def test_error_for_a_repeated_prefix_in_the_peer_section_names_two_fixes_that_work(tmp_path: Path) -> None:
    path = tmp_path / "kvserver.yaml"
    section = "peer-transport-security:\n  trusted-ca-file: ca.crt\n"
    path.write_text(section + "  peer-client-cert-auth: true\n")
    with pytest.raises(ConfigError, match="so delete it, or write client-cert-auth if"):
        load(f"--config-file={path}")

    path.write_text(section)
    assert not load(f"--config-file={path}").peer_client_cert_auth
    path.write_text(section + "  client-cert-auth: true\n")
    assert load(f"--config-file={path}").peer_client_cert_auth


def test_a_missing_configuration_file_is_refused() -> None:
    with pytest.raises(ConfigError, match=r"--config-file: open /no/such.yaml: no such file or directory"):
        load("--config-file=/no/such.yaml")


@pytest.mark.parametrize(
    ("argv", "message"),
    [
        (("--bogus",), "^flag provided but not defined: -bogus$"),
        (("--listen-client-url", "x"), r"-listen-client-url \(did you mean --listen-client-urls\?\)"),
        (("--name",), "flag needs an argument: -name"),
        (("--pre-vote=maybe",), 'invalid boolean value "maybe" for -pre-vote: parse error'),
        (("--snapshot-count", "abc"), 'invalid value "abc" for flag -snapshot-count: '),
        (("--snapshot-count", "-1"), "expected a whole number from 0"),
        (("--grpc-keepalive-min-time", "5"), 'expected a duration such as "300ms"'),
        (("--initial-cluster-state", "foo"), "expected one of new|existing"),
        (("---name", "x"), "bad flag syntax: ---name"),
        (("--listen-client-urls", "foo"), "expected http://, https://, unix:// or unixs:// at the start: foo"),
        (("--listen-client-urls", "http://127.0.0.1"), "expected HOST:PORT"),
        (("--listen-client-urls", "http://127.0.0.1:99999"), "a port from 0 to 65535"),
        (("--listen-client-urls", "http://127.0.0.1:1/x"), "nothing may follow the port"),
        (("--port", "65535"), 'invalid value "65535" for flag -port: expected a port'),
    ],
)
def test_malformed_command_line_raises_usage_error(argv: tuple[str, ...], message: str) -> None:
    with pytest.raises(UsageError, match=message):
        load(*argv)


ADVERTISE = ("--advertise-client-urls", "http://h:1")


@pytest.mark.parametrize(
    ("argv", "message"),
    [
        (("extra", "args"), "'extra' is not a valid flag"),
        (("--", "extra"), "'extra' is not a valid flag"),
        (
            ("--listen-client-urls", "http://127.0.0.1:1"),
            "--listen-client-urls needs --advertise-client-urls",
        ),
        (
            ("--listen-client-urls", "http://example.com:1", *ADVERTISE),
            r"only on an IP address or localhost \(http://example",
        ),
        (("--listen-client-urls", "http://:1", *ADVERTISE), "only on an IP address or localhost"),
        (("--advertise-client-urls", "http://:1"), "the host is missing"),
        (("--listen-client-urls", "https://127.0.0.1:1", *ADVERTISE), "needs --cert-file"),
        (
            ("--heartbeat-interval", "300"),
            r"--election-timeout=1000 is too short: at least 5 times --heartbeat-in",
        ),
        (("--election-timeout", "60000"), "is too long: at most 50000ms"),
        (("--heartbeat-interval", "0"), r"--heartbeat-interval must be positive \(got 0ms\)"),
        (("--snapshot-count", "0"), "--snapshot-count must be positive"),
        (("--auto-compaction-mode", "foo"), 'unknown --auto-compaction-mode "foo"'),
        (("--auto-compaction-retention", "foo"), 'error parsing CompactionRetention: time: invalid duration "foo"'),
        (("--auto-compaction-mode=revision", "--auto-compaction-retention=5m"), "expected a number of revisions"),
        (("--bcrypt-cost", "3"), "--bcrypt-cost must be from 4 to 31"),
        (("--auth-token", "foo"), "invalid auth options"),
        (("--cert-file", "x"), "--cert-file and --key-file belong together"),
        (("--peer-key-file", "x"), "--peer-cert-file and --peer-key-file belong together"),
        (("--client-cert-file", "x"), "--client-cert-file and --client-key-file belong together"),
        (("--client-cert-allowed-cn=a", "--client-cert-allowed-hostname=b"), "are mutually exclusive"),
        (("--cipher-suites", "TLS_NO"), 'unexpected TLS cipher suite "TLS_NO"'),
        (("--cipher-suites", "TLS_RSA_WITH_RC4_128_SHA"), "all of them are insecure and unsupported"),
        (("--tls-min-version=TLS1.3", "--tls-max-version=TLS1.2"), "--tls-min-version=TLS1.3 is above"),
        (
            ("--listen-client-http-urls", "http://localhost:2379"),
            "--listen-client-urls and --listen-client-http-urls cannot share",
        ),
        (("--discovery", "http://a:1"), "finds the other members by --initial-cluster only"),
        (("--initial-cluster", "garbage"), "expected name=url pairs"),
        (("--initial-cluster", "=http://a:1"), "expected name=url pairs"),
        (("--initial-cluster", "default="), "expected name=url pairs"),
        (("--name", ""), "--name is empty"),
        (("--port=1", "--listen-client-urls=http://h:1"), "both set the client address"),
        (("--experimental-corrupt-check-time=1s", "--corrupt-check-time=2s"), "the same setting with different values"),
    ],
)
def test_inconsistent_configuration_raises_config_error(argv: tuple[str, ...], message: str) -> None:
    with pytest.raises(ConfigError, match=message) as caught:
        load(*argv)
    assert not isinstance(caught.value, UsageError)


def test_invalid_environment_variable_is_named_in_the_error() -> None:
    with pytest.raises(ConfigError, match='invalid value "xx" for ETCD_SNAPSHOT_COUNT') as caught:
        load(ETCD_SNAPSHOT_COUNT="xx")
    assert not isinstance(caught.value, UsageError)


def test_ignored_flags_are_accepted_with_a_warning() -> None:
    config = load("--enable-v2", "--backend-batch-limit", "3", "--logger=zap", "--experimental-memory-mlock=false")
    assert config.notices == (
        "flag -enable-v2 has no effect in kvserver and is ignored",
        "flag -backend-batch-limit has no effect in kvserver and is ignored",
        "flag -logger has no effect in kvserver and is ignored",
        "flag -experimental-memory-mlock has no effect in kvserver and is ignored",
    )


def test_gateway_is_on_unless_a_flag_or_variable_turns_it_off() -> None:
    configs = [load(), load("--enable-grpc-gateway=false"), load(ETCD_ENABLE_GRPC_GATEWAY="false")]
    assert [(config.enable_grpc_gateway, config.notices) for config in configs] == [
        (True, ()),
        (False, ()),
        (False, ()),
    ]


def test_no_server_flag_is_listed_as_both_supported_and_ignored() -> None:
    assert not set(FLAGS) & set(IGNORED)


def test_oversized_quota_or_request_limit_causes_a_warning() -> None:
    assert "more than the recommended maximum of 8 GiB" in load("--quota-backend-bytes", str(9 << 30)).notices[0]
    assert "10 MiB" in load("--max-request-bytes", str(11 << 20)).notices[0]


@pytest.mark.parametrize(
    ("value", "advice"),
    [
        ("https://a.example/", "write it as https://a.example"),
        ("HTTPS://A.example", "write it as https://a.example"),
        ("https://a.example:443", "write it as https://a.example"),
        ("http://[::1]:80/page?x=1", "write it as http://[::1]"),
        ("http://a:8080/", "write it as http://a:8080"),
        ("a.example", "name each origin in full, as in https://app.example.com"),
        ("https://*.example", "name each origin in full, as in https://app.example.com"),
        ('https://a.example"', "name each origin in full, as in https://app.example.com"),
    ],
)
def test_cors_value_that_no_browser_sends_is_kept_with_a_warning(value: str, advice: str) -> None:
    config = load("--cors", f"{value},https://valid.example")
    assert config.notices == (f"flag -cors: {value} matches no browser's origin; {advice}",)
    assert set(config.cors) == {value, "https://valid.example"}


def test_cors_values_that_browsers_send_cause_no_warning() -> None:
    assert load("--cors", "*, null, https://a.example, http://[::1]:8080, http://a:443, app://a").notices == ()


def test_cors_warning_omits_the_login_of_a_url() -> None:
    (notice,) = load("--cors", "https://ann:hunter2@one/").notices
    assert notice == "flag -cors: https://<secret>@one/ matches no browser's origin; write it as https://one"


def test_server_flags_without_effect_warn_only_when_set_to_a_non_default_value() -> None:
    assert load("--unsafe-no-fsync").notices == (
        "flag -unsafe-no-fsync has no effect in this version: every write is synced",
    )
    assert "no effect in this version" in load("--max-wals=9").notices[0]
    assert load("--max-wals=5", "--unsafe-no-fsync=false").notices == ()


def test_non_utf8_flag_values_are_rejected_except_in_paths() -> None:
    with pytest.raises(ConfigError, match=r"--name='n.*udcff' is not UTF-8 text"):
        load("--name", "n\udcff")
    with pytest.raises(ConfigError, match="--initial-cluster-token"):
        load("--initial-cluster-token", "\udcff")
    assert load("--data-dir", "d\udcff").data_dir == "d\udcff"


def test_max_request_bytes_above_32_mib_is_rejected() -> None:
    with pytest.raises(ConfigError, match=r"--max-request-bytes=33554433 is too large: at most 33554432"):
        load("--max-request-bytes", str((32 << 20) + 1))


def test_name_flag_sets_the_default_initial_cluster() -> None:
    assert load("--name", "n1").initial_members == {"n1": ("http://localhost:2380",)}
    config = load("--name", "n1", "--initial-cluster", "default=http://localhost:2380")
    assert config.initial_members == {"n1": ("http://localhost:2380",)}
    config = load("--initial-advertise-peer-urls", "http://a:1", "--initial-cluster", "default=http://a:1")
    assert config.initial_members == {"default": ("http://a:1",)}


def test_port_flag_sets_the_urls_and_the_data_dir() -> None:
    # Kubernetes sets `ETCD_PORT` to such a value if there is a Service named etcd.
    config = load("--port", "4001", ETCD_PORT="tcp://10.0.0.1:2379")
    assert config.listen_client_urls == config.advertise_client_urls == ("http://localhost:4001",)
    assert config.listen_peer_urls == config.initial_advertise_peer_urls == ("http://localhost:4002",)
    assert config.initial_members == {"default": ("http://localhost:4002",)}
    assert config.data_path == Path("4001.etcd")
    own = load("--port=4001", "--data-dir=d", ETCD_ADVERTISE_CLIENT_URLS="http://10.0.0.1:1")
    assert own.data_dir == "d"
    assert own.advertise_client_urls == ("http://10.0.0.1:1",)


def test_initial_cluster_is_parsed_into_members() -> None:
    config = load("--name", "b", "--initial-cluster", "a=http://a:1, b=http://b:1,b=http://b:2,c=http://c:1")
    assert config.initial_members == {"a": ("http://a:1",), "b": ("http://b:1", "http://b:2"), "c": ("http://c:1",)}


def test_client_port_0_implies_peer_port_0() -> None:
    config = Config(listen_client_urls=("http://127.0.0.1:0",))
    assert config.peer_listen_urls == ("http://127.0.0.1:0",)
    bound = config.with_bound_peers(("http://127.0.0.1:4711",))
    assert bound.peer_listen_urls == bound.initial_advertise_peer_urls == ("http://127.0.0.1:4711",)
    assert bound.initial_members == {"default": ("http://127.0.0.1:4711",)}
    assert Config().peer_listen_urls == ("http://localhost:2380",)
    assert Config().with_bound_peers(("http://localhost:2380",)) == Config()


def test_peer_port_0_is_replaced_by_the_bound_port() -> None:
    config = Config(
        name="b",
        listen_peer_urls=("http://127.0.0.1:0",),
        initial_advertise_peer_urls=("http://node:0",),
        initial_cluster="a=http://other:1,b=http://node:0",
    ).with_bound_peers(("http://127.0.0.1:4711",))
    assert config.initial_advertise_peer_urls == ("http://node:4711",)
    assert config.initial_members == {"a": ("http://other:1",), "b": ("http://node:4711",)}


@pytest.mark.parametrize(
    ("argv", "seconds", "revisions"),
    [
        ((), 0, 0),
        (("--auto-compaction-retention=2",), 7200, 0),
        (("--auto-compaction-retention=5m",), 300, 0),
        (("--auto-compaction-mode=revision", "--auto-compaction-retention=1000"), 0, 1000),
    ],
)
def test_auto_compaction_flags_are_parsed_into_a_time_period_or_a_revision_count(
    argv: tuple[str, ...], seconds: float, revisions: int
) -> None:
    config = load(*argv)
    assert (config.auto_compaction_period_seconds, config.auto_compaction_revisions) == (seconds, revisions)


def test_config_constructor_validates_like_the_command_line() -> None:
    config = Config(name="n", data_dir="/d", listen_client_urls=("http://127.0.0.1:0",))
    assert config.advertised_client_urls(("http://127.0.0.1:4711",)) == ("http://127.0.0.1:4711",)
    with pytest.raises(ConfigError, match="only on an IP address"):
        Config(listen_client_urls=("http://example.com:1",))
    with pytest.raises(ConfigError, match="--listen-client-urls is empty"):
        Config(listen_client_urls=())
    with pytest.raises(ConfigError, match="must be given as tuple, not str"):
        Config(listen_client_urls="http://127.0.0.1:0")  # type: ignore[arg-type]
    with pytest.raises(ConfigError, match="5 times"):
        dataclasses.replace(config, heartbeat_interval=500)
    with pytest.raises(dataclasses.FrozenInstanceError):
        config.name = "m"  # type: ignore[misc]


def test_advertised_client_port_0_is_replaced_by_the_bound_port() -> None:
    config = Config(listen_client_urls=("http://127.0.0.1:0",), advertise_client_urls=("http://node:0", "http://x:5"))
    assert config.advertised_client_urls(("http://127.0.0.1:4711",)) == ("http://node:4711", "http://x:5")


def test_tcp_and_unix_urls_are_parsed_into_host_port_or_socket_path() -> None:
    assert address_of("http://127.0.0.1:2379") == Address("127.0.0.1", 2379)
    assert address_of("http://[::1]:0") == Address("::1", 0)
    assert address_of("unix:///run/kv.sock") == Address("", 0, "/run/kv.sock")
    assert address_of("unix://kv.sock:0").path == "kv.sock:0"


def test_durations_are_parsed_as_in_go() -> None:
    assert parse_duration("1.5h") == 5400
    assert parse_duration("2h45m") == 9900
    assert parse_duration("100ms") == pytest.approx(0.1)
    assert parse_duration("0") == 0
    for text in ("", "5", "s", "5x", "5s x", "-1s"):
        with pytest.raises(ValueError, match="duration"):
            parse_duration(text)


def test_cipher_list_that_leaves_tls_1_2_unrestricted_causes_a_warning() -> None:
    (notice,) = load("--cipher-suites=TLS_AES_128_GCM_SHA256").notices
    assert "TLS 1.2 is not restricted" in notice
    assert load("--cipher-suites=TLS_AES_128_GCM_SHA256,TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256").notices == ()
