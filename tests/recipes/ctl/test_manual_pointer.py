"""After an error on a terminal, ``kvctl`` points to the index of messages if that has more to say."""

from __future__ import annotations

import io
import socket
from pathlib import Path

import pytest

from kvserver._manual import index_path
from recipes.ctl.admin import topics
from recipes.ctl.cli import main
from recipes.ctl.core.exit_codes import EXIT_ERROR, CommandError
from tests.support.processes import refusing_port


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


def timed_out_get(port: int, *, is_terminal: bool) -> list[str]:
    """Return the lines that ``kvctl get`` prints if the port does not respond."""
    stderr = io.BytesIO()
    stderr.isatty = lambda: is_terminal
    arguments = ["get", "k", f"--endpoints=127.0.0.1:{port}", "--command-timeout=100ms"]
    assert main(arguments, io.BytesIO(), io.BytesIO(), stderr, {}) == EXIT_ERROR
    return stderr.getvalue().decode().splitlines()


def test_timeout_names_a_lost_quorum_only_on_a_terminal() -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        port = silent.getsockname()[1]
        error, advice, _pointer = timed_out_get(port, is_terminal=True)
        assert timed_out_get(port, is_terminal=False) == [error] == ["Error: context deadline exceeded"]
    assert "quorum" in advice
    assert "kvctl endpoint status" in advice


def test_timeout_does_not_name_a_lost_quorum_if_no_server_was_reached() -> None:
    warning, error, _pointer = timed_out_get(refusing_port(), is_terminal=True)
    assert "cannot reach" in warning
    assert error == "Error: context deadline exceeded"
