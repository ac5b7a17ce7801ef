"""Which of Django's connections a thread uses, and whether their writes wait for a commit."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from recipes._runtime import django_connections
from recipes._runtime.django_connections import awaits_commit, used_connections


@pytest.mark.parametrize(
    ("from_testcase", "expected"), [([False], True), ([True], False), ([True, False], False), ([False, True], True)]
)
def test_outermost_atomic_block_awaits_a_commit_unless_a_test_case_opened_it(
    from_testcase: list[bool], expected: bool
) -> None:
    blocks = [SimpleNamespace(_from_testcase=flag) for flag in from_testcase]
    assert awaits_commit(SimpleNamespace(atomic_blocks=blocks)) is expected


@pytest.mark.parametrize("is_connected", [False, True])
@pytest.mark.parametrize("is_configured", [False, True])
def test_configured_autocommit_applies_only_until_the_connection_is_open(
    is_connected: bool, is_configured: bool
) -> None:
    connection = SimpleNamespace(
        atomic_blocks=[],
        connection=object() if is_connected else None,
        settings_dict={"AUTOCOMMIT": is_configured},
        autocommit=False,
    )
    assert awaits_commit(connection) is (is_connected or not is_configured)


def test_unused_database_is_left_out_unless_it_lacks_autocommit(monkeypatch: pytest.MonkeyPatch) -> None:
    class Connections:
        def __init__(self) -> None:
            self.settings = {alias: {"AUTOCOMMIT": alias != "manual"} for alias in ("used", "unused", "manual")}

        def __getitem__(self, alias: str) -> str:
            return alias

        def all(self, initialized_only: bool) -> list[str]:
            return ["used"] if initialized_only else list(self.settings)

    monkeypatch.setattr(django_connections, "_database", lambda: SimpleNamespace(connections=Connections()))
    assert used_connections() == ["used", "manual"]
