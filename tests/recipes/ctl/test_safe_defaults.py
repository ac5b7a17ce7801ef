"""``kvctl`` deletes only what a command names, stays inside ``KVCTL_NAMESPACE``, and prints each name on one line."""

from __future__ import annotations

import shlex

import pytest

from recipes.ctl.core.exit_codes import EXIT_BAD_ARGS
from recipes.sync import Lock
from tests.recipes.ctl.sample_store import KEYS, Store, server, store

__all__ = ["server", "store"]

NAME = "ann\nforged"


@pytest.mark.parametrize(
    ("command", "stdin", "cause"),
    [
        ("del '' --prefix", "", "the prefix is empty"),
        ("del cache/a topics/a", "", "del takes one key"),
        ("txn", '\ndel "" --prefix\n\n\n', "the prefix is empty"),
        ("txn", "\ndel cache/a topics/a\n\n\n", "del takes one key"),
    ],
)
def test_del_refuses_an_empty_prefix_and_two_keys(store: Store, command: str, stdin: str, cause: str) -> None:
    code, output = store.kvctl(command, stdin)
    assert code == EXIT_BAD_ARGS
    assert cause in output
    assert "--from-key" not in output, "following the advice must not delete everything"
    assert store.keys() == KEYS


@pytest.mark.parametrize(
    ("command", "left"),
    [
        ("del staging/ --prefix", ["cache/a", "topics/a"]),
        ("del cache/a topics/a --range", ["topics/a"]),
        ("del '' --from-key", []),
    ],
)
def test_del_deletes_the_range_that_it_is_asked_for(store: Store, command: str, left: list[str]) -> None:
    assert store.kvctl(command).code == 0
    assert store.keys() == left


@pytest.mark.parametrize(
    ("command", "stdin"),
    [
        ("put cache/b 1", ""),
        ("get cache/a", ""),
        ("get '' --prefix", ""),
        ("get staging --prefix", ""),
        ("del cache/ --prefix", ""),
        ("del '' --from-key", ""),
        ("del staging/ --from-key", ""),
        ("del staging/a u --range", ""),
        ("watch cache/a", ""),
        ("watch -i", "watch cache/a\n"),
        ("lock locks/a --try -- true", ""),
        ("elect leader me --try -- true", ""),
        ("txn", 'mod("cache/a") > "0"\n\n\n\n'),
        ("txn", "\nput staging/c 1\n\ndel cache/a\n\n"),
        ("undelete cache/ --yes", ""),
        ("undelete '' --yes", ""),
        ("snapshot diff backup.db cache/", ""),
        ("make-mirror {endpoint} --prefix cache/ --rev 1000000", ""),
    ],
)
def test_key_or_range_outside_the_namespace_is_refused(store: Store, command: str, stdin: str) -> None:
    code, output = store.in_staging(command.format(endpoint=store.endpoint), stdin)
    assert code == EXIT_BAD_ARGS
    assert "outside KVCTL_NAMESPACE, which is staging/" in output
    assert "unset" not in output, "following the advice must not reach other namespaces"
    assert store.keys() == KEYS


def test_advised_key_is_the_one_in_the_namespace(store: Store) -> None:
    advised = store.in_staging("del a").output.split()[-1]
    assert store.in_staging(f"del {advised}") == (0, "1\n")
    assert store.keys() == ["cache/a", "staging/b", "topics/a"]


@pytest.mark.parametrize(
    ("command", "stdin"),
    [
        ("put staging/c 1", ""),
        ("get staging/ --prefix", ""),
        ("del staging/a staging0 --range", ""),
        ("txn", 'mod("staging/a") > "0"\n\nget staging/ --prefix\n\ndel staging/a\n\n'),
        ("undelete staging/ --list", ""),
    ],
)
def test_whole_keys_inside_the_namespace_are_accepted(store: Store, command: str, stdin: str) -> None:
    code, output = store.in_staging(command, stdin)
    assert code == 0, output


def test_owner_of_a_lock_stays_on_one_line(store: Store) -> None:
    with Lock(store.client, "locks/a", owner=NAME):
        assert store.kvctl("lock locks/a --try").output == "Error: locks/a is held by ann\\nforged\n"


@pytest.mark.parametrize(
    "commands",
    [
        ["config get NAME", "config history NAME", "config status NAME"],
        ["config publish NAME -", "config set NAME size=2", "config rollback NAME 7", "config delete NAME --yes"],
        ["queue retry NAME", "queue pause NAME", "queue delete NAME --yes"],
        ["locks release NAME", "services drain NAME NAME", "snapshot status NAME"],
        ["role add NAME", "user add NAME --no-password", "user grant-role NAME NAME", "role delete NAME"],
    ],
    ids=lambda commands: commands[0],
)
def test_names_stay_on_one_line(store: Store, commands: list[str]) -> None:
    outputs = [store.kvctl(one.replace("NAME", shlex.quote(NAME)), '{"size": 1}').output for one in commands]
    assert "ann\\nforged" in "".join(outputs), outputs
    assert NAME not in "".join(outputs)
