"""One cache file serves one configuration or one view."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from pydantic import BaseModel

from recipes import Client, Discovery, HotConfig, Service

pytestmark = pytest.mark.asyncio


class Settings(BaseModel):
    size: int = 1


async def test_service_refuses_a_second_declaration(endpoint: str, tmp_path: Path) -> None:
    svc = Service("shop", endpoints=endpoint)
    svc.config("prices", Settings, cache=tmp_path / "cache")
    svc.config("prices", Settings, base="common", cache=tmp_path / "cache")
    with pytest.raises(ValueError, match="give each its own file"):
        svc.config("limits", Settings, cache=tmp_path / "other/../cache")
    with pytest.raises(ValueError, match="give each its own file"):
        svc.discover("billing", cache=tmp_path / "cache")


async def test_file_is_reserved_only_while_its_user_is_open(kv: Client, tmp_path: Path) -> None:
    prices, limits = (HotConfig(kv, key, model=Settings, default=Settings(), cache=tmp_path / "c") for key in "pl")
    async with prices:
        for other in (limits, Discovery(kv, "billing", cache=tmp_path / "c")):
            with pytest.raises(ValueError, match="give each its own file"):
                await other.open()
    async with limits:
        assert limits.current.size == 1


async def test_view_of_a_running_service_works_without_the_file(
    endpoint: str, namespace: str, tmp_path: Path, caplog
) -> None:
    svc = Service("shop", endpoints=endpoint, namespace=namespace)
    svc.config("prices", Settings, default=Settings(), cache=tmp_path / "cache")
    svc.register(address=endpoint, drain=0)
    async with svc:
        await svc.discover("shop", cache=tmp_path / "cache").wait_for(timeout=60)
    assert "give each its own file" in caplog.text
    assert json.loads((tmp_path / "cache").read_text())["name"].endswith("prices")
