from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from kvserver.system.embedded_files import IDLE_VARIABLE
from recipes.client.embedded import launch
from tests.platforms import macos
from tests.support.embedded import end_servers


@pytest.fixture
def data_dir(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """A directory that does not exist yet. Its server stays until the end of the test."""
    monkeypatch.setenv(IDLE_VARIABLE, "300")
    path = tmp_path.resolve() / "data"
    yield path
    end_servers(path)


@pytest.fixture
def short_idle(data_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes servers exit right after their last user."""
    monkeypatch.setenv(IDLE_VARIABLE, "0.1")


@pytest.fixture
def on_macos(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> None:
    """Runs the servers that this process starts in the simulation of macOS."""
    python = macos.interpreter(tmp_path_factory.mktemp("macos"))
    monkeypatch.setattr(launch, "_interpreter", lambda: python)
