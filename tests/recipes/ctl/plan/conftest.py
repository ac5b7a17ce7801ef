from __future__ import annotations

import sys

import pytest

from recipes import Client
from tests.recipes.ctl.plan.deployment import Site


@pytest.fixture(autouse=True)
def _restore_import_path(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "path", list(sys.path))


@pytest.fixture
def site(request: pytest.FixtureRequest, kv: Client, endpoint: str) -> Site:
    """Unless a test asks for both kinds of service, each server gets one, which halves the time."""
    default = "async" if request.node.callspec.params["endpoint"] == "etcd" else "blocking"
    return Site(kv, endpoint, is_blocking=getattr(request, "param", default) == "blocking")
