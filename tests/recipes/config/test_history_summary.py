"""The newest history entry summarizes the secret fields, so a command does not download the history."""

from __future__ import annotations

from typing import Any

import pytest

from recipes import Client, ConfigStore
from recipes.client.transport.channel import Channel
from recipes.config.documents.history import Action, ConfigVersion, encode_entry
from tests.recipes.config.commands import config, store_schemas
from tests.recipes.config.readers import Settings
from tests.recipes.ctl.admin.commands import Kvctl

__all__ = ["config"]

pytestmark = pytest.mark.asyncio

DOCUMENT = '{"token": "s3cret"}'
OLD_ENTRY = encode_entry(ConfigVersion(0, Action.PUBLISH, "{}", secrets=(("token",),)), "json", None)


@pytest.fixture
def requests(monkeypatch: pytest.MonkeyPatch) -> list[object]:
    """The unary requests of all clients."""
    sent: list[object] = []
    unary = Channel.unary

    async def counted(channel: Channel, method: Any, *args: Any, **kwargs: Any) -> bytes:
        if "etcdserverpb.KV/" in str(method):
            sent.append(method)
        return await unary(channel, method, *args, **kwargs)

    monkeypatch.setattr(Channel, "unary", counted)
    return sent


async def is_redacted(kv: Client) -> bool:
    store = ConfigStore(kv, "c")
    return "s3cret" not in store.show(await store.current())


@pytest.mark.parametrize(("key", "base"), [("c", None), ("c", ["common", "eu"]), ("common", ["common", "eu"])])
async def test_set_and_publish_make_at_most_8_requests_with_a_full_history(
    kv: Client, config: Kvctl, requests: list[object], monkeypatch: pytest.MonkeyPatch, key: str, base: list[str] | None
) -> None:
    # Make the last change look so old that the writes also clean up the records of dead readers.
    monkeypatch.setattr("recipes.config.store.SILENT_READER_SECONDS", -1)
    for dependent in ("c", "d", "e"):
        await store_schemas(kv, dependent, Settings(), base)
    for number in range(100):
        await kv.put(f"{key}@history/{number}", OLD_ENTRY)
    await ConfigStore(kv, key).publish("{}")
    for command, argument in [("set", "debug=true"), ("publish", "--if-changed"), ("publish", "--if-changed")]:
        requests.clear()
        output = await config(command, key, argument, "--wait=1ms", stdin=DOCUMENT)
        assert 0 < len(requests) <= 8
        assert "s3cret" not in output


async def test_secret_of_an_earlier_entry_is_redacted_with_one_request(kv: Client, requests: list[object]) -> None:
    await ConfigStore(kv, "c", secrets=[("token",)]).publish("{}")
    for _ in range(3):
        await ConfigStore(kv, "c", secrets=[]).publish(DOCUMENT)
    requests.clear()
    assert await is_redacted(kv)
    assert len(requests) == 1


async def test_secret_of_an_entry_without_a_summary_is_redacted(kv: Client) -> None:
    await ConfigStore(kv, "c").publish(DOCUMENT)
    await kv.put("c@history/old", OLD_ENTRY)
    assert await is_redacted(kv)
    await ConfigStore(kv, "c", secrets=[]).publish(DOCUMENT)
    assert await is_redacted(kv)


async def test_summary_that_missed_a_concurrent_entry_is_not_trusted(
    kv: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = ConfigStore(kv, "c")
    await store.publish("{}")
    (first,) = await kv.range("c@history/", prefix=True)
    commit = store._commit

    async def overtaken(*arguments: Any) -> int | None:
        await ConfigStore(kv, "c", secrets=[("token",)]).stage("{}", percent=5)
        # Remove the rollout but keep its entry, because a new rollout would make the publish fail with a conflict.
        await kv.delete(store._staged)
        # Delete an old entry, so that the number of entries does not reveal the new one.
        await kv.delete(first.key)
        return await commit(*arguments)

    monkeypatch.setattr(store, "_commit", overtaken)
    await store.publish(DOCUMENT)
    assert await is_redacted(kv)


async def test_summary_that_is_restored_over_other_entries_is_not_trusted(kv: Client) -> None:
    for _ in range(2):
        await ConfigStore(kv, "c").publish(DOCUMENT)
    entries = await kv.range("c@history/", prefix=True, sort_by="create")
    await kv.delete("c@history/", prefix=True)
    await kv.put("c@history/other", OLD_ENTRY)
    for item in entries:
        await kv.put(item.key, item.value)
    assert await is_redacted(kv)


async def test_rollback_with_secret_fields_makes_at_most_6_requests(kv: Client, requests: list[object]) -> None:
    store = ConfigStore(kv, "c", secrets=[("token",)])
    first = await store.publish({"token": "s3cret", "size": 1})
    await store.publish({"token": "s3cret", "size": 2})
    requests.clear()
    await store.rollback(first)
    assert 0 < len(requests) <= 6
