"""Errors and warnings about settings contain no password."""

import pytest

from kvserver.config import Config
from kvserver.config.flag_parsing import UsageError
from kvserver.config.redaction import hide_in_arguments
from kvserver.errors import ConfigError


@pytest.mark.parametrize("variable", ["ETCD_ROOT_PASSWORD", "KVSERVER_ROOT_PASSWORD"])
def test_warning_about_an_unknown_variable_omits_its_value(variable):
    (notice,) = Config.load([], {variable: "hunter2"}).notices
    assert variable in notice
    assert "hunter" not in notice


@pytest.mark.parametrize(
    ("argument", "shown"),
    [
        ("--discovery-password=hunter2", "--discovery-password=<secret> is not supported"),
        ("--discovery-password=hunter\udcff", "--discovery-password=<secret> is not supported"),
        ("---discovery-password=hunter2", "bad flag syntax: ---discovery-password=<secret>"),
        ("--discovery-user=ann:hunter2", "--discovery-user=ann:<secret> is not supported"),
        ("--discovery=https://hunter@example.com/abc", "https://<secret>@example.com/abc"),
        ("--listen-peer-urls=http://ann:hunter2@127.0.0.1:1", '"http://<secret>@127.0.0.1:1"'),
        ("--advertise-client-urls=http://ann:hunter/hunter@hunter@one:1", '"http://<secret>@one:1"'),
        ("--advertise-client-urls=http://ann:hunter,2@one:1", "remove the user or password"),
        ("--advertise-client-urls=ann:hunter2@one:1", '"<secret>@one:1"'),
        ("--initial-cluster=a=http://one:1,b=http://ann:hunter,2@two:1", "a=http://one:1,b=http://<secret>@two:1"),
        ("--join=ann:hunter2@one", "remove the user or password"),
        ("--join=ann:hunter,2@one", "remove the user or password"),
        ("--initial-cluster=http://ann:hunter,2@one:1", "remove the user or password"),
        ("--advertise-client-urls=http://ann:my hunter@one:1", '"http://<secret>@one:1"'),
        ("--advertise-client-urls=http://ann:hunter@a=hunter@one:1", '"http://<secret>@one:1"'),
        ("--discovery=https://ann:hunter2@one?a=b", "https://<secret>@one?a=b"),
        ("http://ann:hunter2@one:1", "'http://<secret>@one:1' is not a valid flag"),
    ],
)
def test_error_omits_the_password(argument, shown):
    with pytest.raises(ConfigError) as caught:
        Config.load([argument], {})
    assert shown in str(caught.value)
    assert "hunter" not in str(caught.value)


def test_member_name_with_an_at_sign_is_not_mistaken_for_a_login():
    argument = "--initial-cluster=etcd@1=http://one:1,etcd@2=http://two"
    assert hide_in_arguments([argument]) == [argument]
    with pytest.raises(ConfigError, match=f"^{argument}: expected HOST:PORT: http://two$"):
        Config.load([argument], {})


def test_list_of_schemes_in_an_error_is_not_mistaken_for_a_login():
    with pytest.raises(UsageError, match="or unixs:// at the start: "):
        Config.load(["--advertise-client-urls=ann@one:1"], {})


def test_warning_omits_the_login_of_a_url():
    (notice,) = Config.load([], {"ETCD_CORS": '"http://ann:hunter2@one"'}).notices
    assert notice.startswith('ETCD_CORS is "http://<secret>@one": the quotation marks')


@pytest.mark.parametrize(
    ("line", "column"), [("discovery-password: *hunter2", 21), ("discovery-proxy: [http://ann:hunter2@one", 41)]
)
def test_syntax_error_in_a_file_with_a_password_has_only_its_position(tmp_path, line, column):
    path = tmp_path / "kvserver.yaml"
    path.write_text(f"name: one\n{line}")
    with pytest.raises(ConfigError, match=f"is not YAML: syntax error in line 2, column {column}$"):
        Config.load([f"--config-file={path}"], {})


def test_syntax_error_in_a_file_without_a_password_is_described(tmp_path):
    path = tmp_path / "kvserver.yaml"
    path.write_text("name: *one")
    with pytest.raises(ConfigError, match="is not YAML: found undefined alias 'one'"):
        Config.load([f"--config-file={path}"], {})


@pytest.mark.parametrize(
    ("flag", "value"),
    [("snapshot-count", "ann@example.com"), ("listen-client-urls", "unix:///run/etcd@1.sock,http://one:port")],
)
def test_other_invalid_values_stay_in_their_errors(flag, value):
    with pytest.raises(UsageError, match=f'invalid value "{value}" for flag -{flag}: expected'):
        Config.load([f"--{flag}={value}"], {})
