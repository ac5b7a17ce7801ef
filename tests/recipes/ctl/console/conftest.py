"""A console on each kind of server, and somebody who uses it."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from recipes.ctl.console import search, sessions, versions
from recipes.ctl.console.options import Options
from recipes.ctl.console.server import Console
from recipes.ctl.inventory.alerts import cluster_alerts, monitor
from recipes.ctl.inventory.alerts.connection import ClusterAccess
from recipes.ctl.operations import instance_status
from tests.recipes.ctl.console.form_client import FormClient


@pytest.fixture(autouse=True)
def _whole_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lets pages wait for the survey, a search, members and instances, however busy the machine is."""
    monkeypatch.setattr(sessions, "FIRST_SCAN_SECONDS", 60)
    monkeypatch.setattr(search, "BATCH_SECONDS", 60)
    monkeypatch.setattr(versions, "REPLAY_SECONDS_MAX", 30)
    monkeypatch.setattr(monitor, "RESPONSE_SECONDS_MAX", 30)
    monkeypatch.setattr(cluster_alerts, "SLOW_SECONDS", 30)
    monkeypatch.setattr(instance_status, "RESPONSE_SECONDS_MAX", 30)


@pytest_asyncio.fixture
async def console(endpoint: str) -> AsyncIterator[Console]:
    async with Console(ClusterAccess((endpoint,), timeout=30), Options(port=0)) as served:
        yield served


@pytest_asyncio.fixture
async def ann(console: Console) -> FormClient:
    """Somebody who looks at the console."""
    return FormClient(console.url)
