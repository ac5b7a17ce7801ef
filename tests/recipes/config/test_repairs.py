"""Commands warn if the readers use the other layout, and repair any stored state."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from pydantic import BaseModel, FilePath, SecretStr

from recipes import Client, ConfigStore, HotConfig
from recipes.client.txn import Put
from recipes.ctl.inventory.configurations import Configuration, locate
from tests.recipes.config.commands import config
from tests.recipes.ctl.admin.commands import SECONDS, Kvctl, schema_of

__all__ = ["config"]

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]


class Database(BaseModel):
    password: SecretStr = SecretStr("")


class Settings(BaseModel):
    price: int = 10
    db: Database = Database()


@pytest.mark.parametrize("is_tree", [True, False])
async def test_commands_warn_if_the_readers_use_the_other_layout(kv: Client, config: Kvctl, is_tree: bool) -> None:
    version = await ConfigStore(kv, "c", tree=is_tree).publish({"price": 12})
    right, wrong = (["--tree"], ["--tree=false"]) if is_tree else ([], ["--tree"])
    advice = "pass --tree" if is_tree else "omit --tree"
    # No reader has stored a schema yet, so kvctl learns the layout from the history.
    assert advice in await config("set", "c", "price=15", "--dry-run", *wrong)
    async with HotConfig(kv, "c", model=Settings, tree=is_tree):
        await schema_of(kv, "c")
    for command in ("set c price=15 --wait=0", "publish c --wait=0", f"rollback c {version} --wait=0", "get c"):
        assert advice in await config(*command.split(), *wrong, stdin='{"price": 16}')
        assert "warning" not in await config(*command.split(), *right, stdin='{"price": 16}')
    # The console links to the layout that the readers use, although keys of both layouts now exist.
    assert await locate(kv, ["c"]) == [Configuration("c", is_tree)]


@pytest.mark.parametrize("repair", ["rollback", "publish"])
@pytest.mark.parametrize(
    "stray",
    [
        {"c/price/currency": b"EUR", "c/db": b'{"password": "swordfish"}'},
        {"c/price": b"\xff\xfe\xfd"},
        {f"c/price/{number}": b"1" for number in range(200)},
        {"c": b"\xff\xfe\xfd"},
        {"c": b"[" * 100_000},
        {"c": b"\x01" * 500_000},
    ],
    ids=["value and group", "binary key", "many keys", "binary", "deep", "large"],
)
async def test_unreadable_state_can_be_repaired(
    kv: Client, config: Kvctl, stray: dict[str, bytes], repair: str
) -> None:
    store = ConfigStore(kv, "c", tree="c" not in stray, secrets=[("db", "password")])
    flags = [] if "c" in stray else ["--tree"]
    good = {"price": 12, "db": {"password": "hunter22"}}
    version = await store.publish(good)
    puts = [Put(key, value) for key, value in stray.items()]
    for start in range(0, len(puts), 100):
        await kv.txn(then=puts[start : start + 100])

    shown = await config("history", "c", "-w", "json", *flags)
    assert [row["action"] for row in json.loads(shown)] == ["put", "publish"]
    arguments = [str(version)] if repair == "rollback" else ["--if-changed"]
    shown += await config(repair, "c", *arguments, *flags, stdin=json.dumps(good))
    shown += await config("history", "c", "-w", "json", *flags)
    assert "hunter22" not in shown
    assert "swordfish" not in shown
    async with HotConfig(kv, "c", model=Settings, tree=bool(flags)) as settings:
        assert (settings.current.price, settings.last_error) == (12, None)


async def test_repeated_edit_makes_processes_validate_a_rejected_version_again(kv: Client, tmp_path: Path) -> None:
    class Tls(BaseModel):
        certificate: FilePath | None = None

    store = ConfigStore(kv, "c")
    certificate = tmp_path / "tls.pem"
    async with HotConfig(kv, "c", model=Tls, default=Tls()) as settings:
        rejected = await store.update({"certificate": str(certificate)})
        assert await store.wait_refusals(rejected, seconds=SECONDS)
        certificate.touch()
        accepted = await store.update({"certificate": str(certificate)})
        await settings.wait_for(lambda current: current.certificate == certificate, timeout=SECONDS)
        assert await store.update({"certificate": str(certificate)}) == accepted


async def test_repeated_edit_stores_nothing_while_a_process_rejects_another_field(kv: Client) -> None:
    class Old(BaseModel):
        price: int = 10
        is_open: bool = True

    class New(BaseModel):
        price: float = 10
        is_open: bool = True

    store = ConfigStore(kv, "c")
    async with HotConfig(kv, "c", model=Old, default=Old()), HotConfig(kv, "c", model=New, default=New()) as new:
        version = await new.update(price=1.5, is_open=False)
        assert await store.wait_refusals(version, seconds=SECONDS)
        assert await new.update(is_open=False) == version
