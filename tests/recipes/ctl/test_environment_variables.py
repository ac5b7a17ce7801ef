"""``kvctl`` neither chooses between two clusters for a write, nor ignores an invalid variable of its own."""

from __future__ import annotations

import pytest

from recipes.ctl.command_tree import build
from recipes.ctl.core import two_clusters
from tests.recipes.ctl.sample_store import KEYS, Store, server, store

__all__ = ["server", "store"]

OTHER = "other.invalid:2379"


@pytest.mark.parametrize(
    "command",
    [
        "del cache/a",
        "put new 1",
        "once run migrate -- true",
        "queue push mail 1",
        "topics publish orders 1",
        "snapshot save {file}",
    ],
)
def test_command_that_writes_refuses_two_clusters(store: Store, command: str, tmp_path) -> None:
    result = store.kvctl(command.format(file=tmp_path / "backup.db"), ETCDCTL_ENDPOINTS=OTHER)
    assert (result.code, store.keys(), list(tmp_path.iterdir())) == (1, KEYS, [])
    assert "name different clusters, so nothing was done" in result.output


def test_endpoints_flag_chooses_between_two_clusters(store: Store) -> None:
    assert store.kvctl(f"del cache/a --endpoints {store.endpoint}", ETCDCTL_ENDPOINTS=OTHER) == (0, "1\n")


def test_invalid_variable_that_the_library_does_not_read_is_ignored(store: Store) -> None:
    assert store.kvctl("del cache/a", KVCTL_DEBUG="yes") == (0, "1\n")


def test_lists_with_a_common_server_name_one_cluster(store: Store) -> None:
    same = store.endpoint.replace("127.0.0.1", "http://localhost")
    assert store.kvctl("del cache/a", ETCDCTL_ENDPOINTS=f"{OTHER},{same}").code == 0


@pytest.mark.parametrize("command", ["get cache/a", "queue", "env cache/ -- true", "lock deploy -- true"])
def test_reader_or_sidecar_warns_and_uses_the_librarys_cluster(store: Store, command: str) -> None:
    result = store.kvctl(command, ETCDCTL_ENDPOINTS=OTHER, PATH="/usr/bin:/bin")
    assert (result.code, "overrides ETCDCTL_ENDPOINTS" in result.output) == (0, True)


def test_every_exempt_command_exists() -> None:
    root = build()
    for name in two_clusters.SIDECARS | two_clusters.READERS | two_clusters.OFFLINE:
        command, rest = root.find(name.split())
        assert (command.path, bool(command.run), rest) == (f"kvctl {name}", True, [])


@pytest.mark.parametrize(("name", "text"), [("DIAL_TIMEOUT", "30"), ("INSECURE_TRANSPORT", "no")])
def test_invalid_variable_is_refused_unless_it_is_etcdctls(store: Store, name: str, text: str) -> None:
    result = store.kvctl("del cache/a", **{f"KVCTL_{name}": text})
    assert (result.code, f"KVCTL_{name} has an invalid" in result.output, store.keys()) == (1, True, KEYS)
    assert store.kvctl("del cache/a", **{f"ETCDCTL_{name}": text}) == (0, "1\n")
