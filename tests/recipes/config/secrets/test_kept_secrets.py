"""A rollback changes a secret only if the caller says so, and ``kvctl config`` refuses writes that reset fields."""

from __future__ import annotations

import pytest
import pytest_asyncio
from pydantic import BaseModel, SecretStr

from recipes import Client, ConfigInvalidError, ConfigStore, HotConfig
from recipes.config.secrets.kept_secrets import keep_secrets
from tests.recipes.config.commands import config, store_schemas
from tests.recipes.ctl.admin.commands import SECONDS, Kvctl

__all__ = ["config"]

pytestmark = [pytest.mark.asyncio, pytest.mark.one_server_suffices]


class Shop(BaseModel):
    cents: int = 1
    token: SecretStr = SecretStr("")


@pytest_asyncio.fixture
async def first(kv: Client, store: ConfigStore) -> str:
    """The first of two versions that differ in a price and in a secret."""
    await store_schemas(kv, "c", Shop(), None)
    version = await store.publish({"cents": 25, "token": "leaked"})
    await store.publish({"cents": 2, "token": "fresh"})
    return str(version)


async def stored(kv: Client):
    return (await kv.get("c")).json()


@pytest.mark.parametrize(("flag", "token"), [("--with-secrets", "leaked"), ("--keep-secrets", "fresh")])
async def test_rollback_asks_about_a_changed_secret_and_prints_its_changes(
    kv: Client, config: Kvctl, first: str, flag: str, token: str
) -> None:
    question = await config("rollback", "c", first, code=1)
    assert "the secret in token has changed" in question
    assert flag in question
    assert await stored(kv) == {"cents": 2, "token": "fresh"}
    output = await config("rollback", "c", first, flag, "--wait=0")
    assert await stored(kv) == {"cents": 25, "token": token}
    assert "changed cents: 2 -> 25" in output
    assert ("token" in output) is (token == "leaked")
    assert token not in output


async def test_dry_run_needs_no_flag_and_both_flags_are_refused(kv: Client, config: Kvctl, first: str) -> None:
    output = await config("rollback", "c", first, "--dry-run")
    assert output.count("changed cents: 2 -> 25") == 1
    assert "needs --with-secrets or --keep-secrets" in output
    assert "not both" in await config("rollback", "c", first, "--with-secrets", "--keep-secrets", code=128)
    assert await stored(kv) == {"cents": 2, "token": "fresh"}


async def test_rollback_of_a_version_that_every_process_has_rejected_needs_no_flag(kv: Client) -> None:
    async with HotConfig(kv, "c", model=Shop, default=Shop()) as shop:
        good = await shop.update(token="fresh")
        assert await shop.store.wait_refusals(await shop.store.publish({"cents": "many"}), seconds=SECONDS)
        await shop.store.rollback(good)
    assert await stored(kv) == {"token": "fresh"}


@pytest.mark.parametrize(
    ("old", "active", "expected"),
    [
        ({"db": {"host": "a", "pin": 1}}, {"db": {"host": "b", "pin": 2}}, {"db": {"host": "a", "pin": 2}}),
        ({"db": {"host": "a", "pin": 1}}, {"db": {"host": "b"}}, {"db": {"host": "a"}}),
        ({"db": {"host": "a"}}, {"db": {"host": "b", "pin": 2}}, {"db": {"host": "a", "pin": 2}}),
    ],
    ids=["replaced", "removed", "added"],
)
async def test_nested_secret_stays_as_it_is(old, active, expected) -> None:
    assert keep_secrets(old, active, (("db", "pin"),)) == (expected, ["db.pin"], [])


@pytest.mark.parametrize(
    ("old", "active"), [({"db": {"pin": 1}}, {}), ({}, {"db": {"pin": 2}})], ids=["removed", "added"]
)
async def test_secret_in_a_group_that_only_one_version_has_cannot_be_kept(old, active) -> None:
    kept = keep_secrets(old, active, (("db", "pin"),))
    assert (kept.changed, kept.unclear) == (["db"], ["db"])


async def test_secret_in_a_list_cannot_be_kept(kv: Client) -> None:
    store = ConfigStore(kv, "c", secrets=[("hooks", "*", "key")])
    first = await store.publish({"hooks": [{"key": "leaked"}]})
    await store.publish({"hooks": [{"key": "fresh"}]})
    with pytest.raises(ConfigInvalidError, match="it cannot be kept, because the structure of hooks"):
        await store.rollback(first, with_secrets=False)
    await store.rollback(first, with_secrets=True)


@pytest.mark.parametrize("text", ["", "# Generated\r\n---\r\n", "\ufeff# Generated\n"])
async def test_empty_file_is_refused_only_over_a_document(config: Kvctl, text: str) -> None:
    for _ in range(2):
        await config("publish", "c.yaml", stdin=text)
    await config("set", "c.yaml", "refunds=false")
    assert "would reset every field" in await config("publish", "c.yaml", stdin=text, code=1)
    await config("publish", "c.yaml", "--unchecked", stdin=text)


async def test_new_key_gets_a_hint_only_at_a_similar_one(kv: Client, config: Kvctl) -> None:
    await store_schemas(kv, "config/gateway", Shop(), None)
    for key in ("config/gatway", "gateway"):
        assert "did you mean config/gateway?" in await config("set", key, "cents=2")
    assert "did you mean" not in await config("set", "config/mail", "cents=2")
