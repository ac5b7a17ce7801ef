"""``config list``, ``locks``, unknown subcommands, and the JSON form of every list."""

from __future__ import annotations

import asyncio
import io
import json
from collections.abc import Iterator

import pytest

from recipes import Client, ConfigStore, Lock, Queue, Service
from recipes.ctl.cli import main
from recipes.ctl.command_tree import build
from recipes.ctl.core.commands import Command
from tests.recipes.ctl.admin.commands import Kvctl, kvctl  # noqa: F401
from tests.support.processes import refusing_port

pytestmark = [pytest.mark.slow, pytest.mark.one_server_suffices]


def groups(command: Command) -> Iterator[Command]:
    for child in command.children:
        if child.children:
            yield child
            yield from groups(child)


@pytest.mark.parametrize("group", list(groups(build())), ids=lambda group: group.path)
def test_kvctl_rejects_an_unknown_subcommand(group: Command) -> None:
    out, err = io.BytesIO(), io.BytesIO()
    words = [*group.path.split()[1:], "frobnicate", "this", f"--endpoints=127.0.0.1:{refusing_port()}"]
    assert main(words, io.BytesIO(), out, err, {}) != 0
    assert f'unknown command "frobnicate" for "{group.path}"' in err.getvalue().decode()
    assert not out.getvalue()


@pytest.mark.asyncio
async def test_kvctl_suggests_a_correction_for_a_mistyped_subcommand(kv: Client, kvctl: Kvctl) -> None:  # noqa: F811
    assert "Did you mean this?\n\tpause" in await kvctl("queue", "pasue", "mail", code=128)
    assert "Did you mean this?\n\thistory" in await kvctl("config", "histroy", "app", code=1)
    assert 'run "kvctl queue" for the list' in await kvctl("queue", "list", code=1)
    await Queue(kv, "list").put("a")
    assert await kvctl("queue", "list", "-w", "json") == "[]\n"


@pytest.mark.asyncio
async def test_every_kvctl_listing_prints_an_empty_json_array_when_nothing_matches(kvctl: Kvctl) -> None:  # noqa: F811
    lists = ["services", "topics", "queue", "work", "once", "cron", "locks", "elections", "config list"]
    for words in [*lists, *(f"{command} absent" for command in lists), "config history a"]:
        assert json.loads(await kvctl(*words.split(), "-w", "json")) == [], words


@pytest.mark.asyncio
async def test_config_list_shows_each_config_key_as_document_or_tree(kv: Client, kvctl: Kvctl) -> None:  # noqa: F811
    await ConfigStore(kv, "config/shop").publish('{"price": 1}', who="ann", why="a test")
    await ConfigStore(kv, "deep/er/tree", tree=True).publish('{"size": 1}', who="ann", why="a test")
    await kv.put("people/ann@example.org", "not a configuration")
    assert (await kvctl("config", "list")).splitlines() == [
        "KEY           STORED_AS",
        "config/shop   document",
        "deep/er/tree  tree",
    ]
    assert json.loads(await kvctl("config", "list", "deep/", "-w", "json")) == [
        {"key": "deep/er/tree", "stored_as": "tree"}
    ]


@pytest.mark.asyncio
async def test_kvctl_locks_omits_the_keys_of_other_recipes(kv: Client, namespace: str, kvctl: Kvctl) -> None:  # noqa: F811
    svc = Service("shop", namespace=namespace, ttl=600)
    # Reuse the settings of the test's client, which has a long timeout.
    svc._connection.override(kv._core.config)
    handled, leads = asyncio.Event(), asyncio.Event()

    @svc.task
    async def receipt() -> None: ...

    @svc.cron("0 3 1 1 *")
    async def yearly() -> None: ...

    @svc.subscribe("events")
    async def invoice(event: str) -> None:
        handled.set()

    @svc.leader("boss")
    async def lead() -> None:
        leads.set()
        await asyncio.Event().wait()

    async with asyncio.timeout(60), svc, Lock(svc.client, "orders/7", ttl=600):
        await svc.publish("events", "placed")
        await handled.wait()
        await leads.wait()
        listed = json.loads(await kvctl("locks", "-w", "json"))
    assert [one["lock"] for one in listed] == ["leaders/shop/boss", "orders/7"]
