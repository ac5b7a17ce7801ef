from __future__ import annotations

import sys

import pytest

from recipes import Client
from tests.recipes.ctl.plan.deployment import Site


@pytest.fixture(autouse=True)
def _restore_import_path(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "path", list(sys.path))


@pytest.fixture(params=["async", "blocking"])
def site(request: pytest.FixtureRequest, kv: Client, endpoint: str) -> Site:
    return Site(kv, endpoint, is_blocking=request.param == "blocking")
