"""Text settings are what was written, and a member that has files under what was read before goes on with them."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvserver.config import Config
from kvserver.errors import ConfigError


@pytest.fixture(autouse=True)
def _in_an_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def from_yaml(text: str) -> Config:
    Path("node.yaml").write_text(text)
    return Config.load(["--config-file=node.yaml"], {})


@pytest.mark.parametrize("text", ["0123", "3.10", "no", "On", "12:30", "1_0", "0x_", "1e3", "2024-13-45", ".inf", "="])
def test_yaml_text_settings_are_kept_verbatim(text: str) -> None:
    config = from_yaml(f"name: &n {text}\ninitial-cluster-token: *n\nhost-whitelist:\n- {text}")
    assert (config.name, config.initial_cluster_token, config.host_whitelist) == (text, text, (text,))


@pytest.mark.parametrize(
    ("setting", "text", "value"),
    [
        ("quota-backend-bytes", "8e9", 8 * 10**9),
        ("quota-backend-bytes", "1.5e+9", 15 * 10**8),
        ("snapshot-count", "10_000", 10_000),
        ("grpc-keepalive-timeout", "3e9", 3.0),
        ("auto-compaction-retention", "1_000", "1000"),
        ("pre-vote", "no", False),
        ("log-level", "WARNING", "warn"),
        ("name", "~", "default"),
    ],
)
def test_yaml_non_text_settings_are_parsed_into_their_types(setting: str, text: str, value: object) -> None:
    assert getattr(from_yaml(f"{setting}: {text}"), setting.replace("-", "_")) == value


@pytest.mark.parametrize("line", ["snapshot-count: 1.5", "snapshot-count: 1e99", "grpc-keepalive-timeout: 5.0"])
def test_yaml_config_rejects_invalid_numbers(line: str) -> None:
    with pytest.raises(ConfigError, match="invalid value"):
        from_yaml(line)


@pytest.mark.parametrize(
    ("line", "field", "former", "right"),
    [
        ("name: no", "data_path", "false.etcd", "no.etcd"),
        ("data-dir: 0123", "data_path", "83", "0123"),
        ("wal-dir: 3.10", "wal_path", "3.1", "3.10"),
    ],
)
def test_yaml_path_that_an_old_release_misparsed_stays_in_use_until_its_files_are_moved(
    line: str, field: str, former: str, right: str
) -> None:
    Path(former, "member").mkdir(parents=True)
    config = from_yaml(line)
    assert getattr(config, field) == Path(former)
    assert f"move them to {right}" in config.notices[-1]
    Path(former).rename(right)
    assert getattr(from_yaml(line), field) == Path(right)


def test_yaml_member_name_that_an_old_release_read_as_a_number_is_kept_as_text_with_a_warning() -> None:
    Path("data/member").mkdir(parents=True)
    config = from_yaml("name: 007\ndata-dir: data")
    assert (config.name, config.data_dir) == ("007", "data")
    assert "can also read as 7" in config.notices[-1]


@pytest.mark.parametrize("quote", "\"'")
@pytest.mark.parametrize("field", ["data_dir", "wal_dir", "backup_dir"])
def test_path_environment_variable_with_literal_quotes_is_rejected_unless_data_exists_there(
    tmp_path: Path, field: str, quote: str
) -> None:
    variable, meant = f"ETCD_{field.upper()}", tmp_path / "volume"
    quoted = f"{quote}{meant}{quote}"
    meant.mkdir()
    with pytest.raises(ConfigError, match=f"{variable} is .*quotation marks are part of the value"):
        Config.load([], {variable: quoted})
    Path(quoted, "member").mkdir(parents=True)
    for written in (quoted, str(meant)):
        config = Config.load([], {variable: written})
        assert getattr(config, field) == quoted
        assert "continuing with the files" in config.notices[-1]


@pytest.mark.parametrize(
    ("name", "warnings"), [("''", 1), ("'a'", 1), ("'", 0), ("'a", 0), ("a'", 0), ("'a\"", 0), ("aba", 0)]
)
def test_only_a_matching_pair_of_quotation_marks_causes_a_warning(name: str, warnings: int) -> None:
    config = Config.load([], {"ETCD_INITIAL_CLUSTER_TOKEN": name})
    assert (config.initial_cluster_token, len(config.notices)) == (name, warnings)


def test_loading_the_settings_does_not_access_the_backup_volume(monkeypatch: pytest.MonkeyPatch) -> None:
    """The volume may hang."""
    accessed: list[Path] = []
    monkeypatch.setattr(Path, "is_file", lambda path: accessed.append(path))
    Config.load(["--backup-dir=/mnt/backups"], {})
    assert Path("/mnt/backups") not in accessed
