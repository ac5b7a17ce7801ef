"""After an error on a terminal, ``kvctl`` points to the index of messages if that has more to say."""

from __future__ import annotations

import io
from pathlib import Path

import pytest

from kvserver._manual import index_path
from recipes.ctl.admin import topics
from recipes.ctl.cli import main
from recipes.ctl.core.exit_codes import EXIT_ERROR, CommandError


@pytest.mark.parametrize(
    ("error", "has_pointer"),
    [
        ("etcdserver: no leader", True),
        ("etcdserver: mvcc: database space exceeded", True),
        ("etcdserver: mvcc: required revision has been compacted", True),
        ("etcdserver: authentication failed, invalid user ID or password", True),
        ("context deadline exceeded", True),
        ("unhealthy cluster", True),
        ("lock ordres is not held; did you mean orders?", False),
        ("a text that the index does not have", False),
    ],
)
def test_kvctl_points_to_the_manual_only_for_errors_that_it_explains(
    monkeypatch: pytest.MonkeyPatch, error: str, has_pointer: bool
) -> None:
    def fail(invocation: object) -> None:
        raise CommandError(EXIT_ERROR, error)

    monkeypatch.setattr(topics, "run", fail)
    terminal = io.BytesIO()
    terminal.isatty = lambda: True
    assert main(["topics"], io.BytesIO(), io.BytesIO(), terminal, {}) == EXIT_ERROR
    assert (index_path() in terminal.getvalue().decode()) == has_pointer
    assert (b"start the members" in terminal.getvalue()) == error.endswith("no leader")


@pytest.mark.parametrize("is_terminal", [True, False])
def test_remedy_for_no_leader_is_printed_only_on_a_terminal(monkeypatch: pytest.MonkeyPatch, is_terminal: bool) -> None:
    def fail(invocation: object) -> None:
        raise CommandError(EXIT_ERROR, "etcdserver: no leader")

    monkeypatch.setattr(topics, "run", fail)
    stderr = io.BytesIO()
    stderr.isatty = lambda: is_terminal
    main(["topics"], io.BytesIO(), io.BytesIO(), stderr, {})
    assert stderr.getvalue().startswith(b"Error: etcdserver: no leader\n")
    assert (b"start the members that are down" in stderr.getvalue()) == is_terminal


def test_path_of_the_index_can_be_opened_from_any_directory() -> None:
    assert Path(index_path()).is_absolute()
    assert Path(index_path()).read_text().startswith("# Error messages")
