from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from importlib import invalidate_caches
from pathlib import Path
from textwrap import dedent

import pytest

from recipes import Client
from tests.recipes.ctl.admin.plan.deployment import Site


@pytest.fixture(autouse=True)
def _restore_import_path(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "path", list(sys.path))


@pytest.fixture
def write_modules(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., None]]:
    """Write importable modules by name. Each call makes Python forget all that were written so far."""
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)

    def write(**sources: str) -> None:
        for name, source in sources.items():
            (tmp_path / f"{name}.py").write_text(dedent(source))
        for path in tmp_path.glob("*.py"):
            sys.modules.pop(path.stem, None)
        invalidate_caches()

    yield write
    write()


@pytest.fixture
def site(request: pytest.FixtureRequest, kv: Client, endpoint: str) -> Site:
    """Unless a test asks for both kinds of service, each server gets one, which halves the time."""
    default = "async" if request.node.callspec.params["endpoint"] == "etcd" else "blocking"
    return Site(kv, endpoint, is_blocking=getattr(request, "param", default) == "blocking")
