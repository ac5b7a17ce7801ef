"""What a publish does to a canary rollout."""

from __future__ import annotations

import json

import pytest
import pytest_asyncio
from pydantic import BaseModel, Field

from recipes import Action, Client, ConfigConflictError, ConfigStore, HotConfig
from tests.recipes.config.commands import config, store_schemas

__all__ = ["config"]

pytestmark = pytest.mark.asyncio

CANARY = {"zone": "a"}


class Settings(BaseModel):
    size: int = Field(1, ge=1)
    refunds: bool = True


@pytest_asyncio.fixture
async def staged(store: ConfigStore) -> int:
    await store.publish({"size": 1})
    return await store.stage({"size": 2}, labels=CANARY)


async def test_published_change_reaches_the_canary(kv: Client, store: ConfigStore, staged: int, caplog) -> None:
    async with HotConfig(kv, "c", model=Settings, labels=CANARY) as canary:
        await canary.publish(Settings(refunds=False), expect_version=(await store.current()).version)
        assert await canary.wait_for(lambda now: not now.refunds, timeout=60) == Settings(refunds=False)
    assert await store.staged() is None
    assert f"the publish also ends the canary rollout of version {staged}" in caplog.text
    assert [entry.action for entry in await store.history()] == [Action.PUBLISH, Action.STAGE, Action.PUBLISH]


@pytest.mark.parametrize("document", ['{ "size": 1 }', '{"size": 0}'], ids=["unchanged", "invalid"])
async def test_publish_that_changes_no_setting_lets_the_rollout_be_promoted(
    kv: Client, store: ConfigStore, staged: int, document: str
) -> None:
    await store_schemas(kv, "c", Settings(), base=None)
    await store.publish(document)
    await store.promote()
    assert (await kv.get("c")).json() == {"size": 2}


async def test_error_that_processes_tolerate_does_not_keep_a_change_from_the_canary(kv: Client) -> None:
    store = ConfigStore(kv, "c.yaml")
    await store.publish("size: 010")
    await store.stage("size: 010\nrefunds: true", labels=CANARY)
    await store_schemas(kv, "c.yaml", Settings(), base=None)
    await store.publish("size: 010\nrefunds: false")
    assert await store.staged() is None


@pytest.mark.parametrize("is_rollback", [False, True])
async def test_history_keeps_an_edited_canary_version(store: ConfigStore, staged: int, is_rollback: bool) -> None:
    version = await store.update({"refunds": False})
    await (store.rollback(version) if is_rollback else store.publish({"size": 3}))
    kept = (await store.history())[1]
    assert (kept.action, json.loads(kept.document)) == (Action.STAGE, {"size": 2, "refunds": False})
    assert await store.staged() is None


async def test_publish_does_not_end_a_rollout_that_another_client_has_just_staged(
    kv: Client, store: ConfigStore, staged: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    await store.update({"refunds": False})

    async def stage_another(*_: object) -> None:
        monkeypatch.undo()
        await ConfigStore(kv, "c").stage({"size": 4, "refunds": False}, percent=5)

    # This step runs between the publish's read and its write.
    monkeypatch.setattr(store, "_warn_of_layer_effects", stage_another)
    with pytest.raises(ConfigConflictError):
        await store.publish({"size": 3})
    rollout = await store.staged()
    assert (json.loads(rollout.document)["size"], rollout.audience.percent) == (4, 5)


async def test_dry_run_announces_the_end_and_keeps_the_rollout(store: ConfigStore, staged: int, config) -> None:
    version = await store.update({"refunds": False})
    output = await config("publish", "c", "--dry-run", stdin='{"size": 3, "refunds": false}')
    assert "ends the canary rollout" in output
    assert "changed size: 1 -> 3" in output
    assert (await store.staged()).version == (await store.history())[0].version == version
