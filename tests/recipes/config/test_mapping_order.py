"""A change of only the order of a mapping runs no callback, and needs no new version."""

from __future__ import annotations

import asyncio

import pytest
from pydantic import BaseModel

from recipes import Client, ConfigStore, HotConfig
from tests.recipes.config.commands import config
from tests.recipes.ctl.admin.commands import Kvctl

__all__ = ["config"]

pytestmark = [pytest.mark.asyncio, pytest.mark.one_server_suffices]

SECONDS = 60


class Settings(BaseModel):
    options: dict[str, dict[str, str] | str] = {"tls": {"verify": "full"}, "name": "shop"}
    size: int = 1


@pytest.mark.parametrize(("key", "tree"), [("c.toml", False), ("c", True)])
async def test_update_runs_no_callback_of_a_mapping_that_its_format_reorders(kv: Client, key: str, tree: bool) -> None:
    calls: asyncio.Queue[str] = asyncio.Queue()
    settings = HotConfig(kv, key, model=Settings, default=Settings(), tree=tree)
    settings.on_change("options")(lambda old, new: calls.put("options"))
    settings.on_change("size")(lambda old, new: calls.put("size"))
    async with asyncio.timeout(SECONDS), settings:
        await settings.update(size=2, options=settings.current.options)
        assert await calls.get() == "size"
        assert list(settings.current.options) == ["name", "tls"]
    assert calls.empty()


async def test_diff_and_if_changed_both_ignore_the_order(kv: Client, config: Kvctl) -> None:
    first = '{"limits": {"eu": 5, "us": 5}}'
    reordered = '{"limits": {"us": 5, "eu": 5}}'
    for document in (first, first, reordered):
        await config("publish", "c", "--if-changed", "--wait=0s", stdin=document)
    assert len(await ConfigStore(kv, "c").history()) == 1
    assert await config("diff", "c", "-", stdin=reordered) == ""
