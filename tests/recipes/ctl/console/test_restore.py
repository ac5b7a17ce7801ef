"""Restoring one version of a key: with its lease, once, and after a compaction."""

from __future__ import annotations

import pytest

from recipes import Client
from recipes.testing import EmbeddedNode
from tests.recipes.ctl.console.form_client import FormClient
from tests.recipes.ctl.console.visitors import own_node, visitor

__all__ = ["own_node", "visitor"]

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, pytest.mark.one_server_suffices]


async def preview(person: FormClient, key: str, revision: int) -> None:
    await person.get(f"/keys?key={key}&revision={revision}")
    await person.get(person.link("/keys/restore"))


async def test_key_is_restored_with_its_lease_or_not_at_all(kv: Client, ann: FormClient, namespace: str) -> None:
    lease = await kv.grant_lease(600)
    revision = (await kv.put("k", "ready", lease=lease)).revision
    await kv.delete("k")
    await preview(ann, f"{namespace}k", revision)
    assert "with the lease that it had" in ann.text
    form = ann.form("/keys/restore")
    await ann.press("Write")
    assert (await kv.get("k")).lease_id == lease
    await kv.revoke_lease(lease)
    await preview(ann, f"{namespace}k", revision)
    assert ("the lease has expired" in ann.text, ann.buttons()) == (True, [])
    await ann.send(form, _xsrf=ann.form("/keys/restore").fields["_xsrf"])
    assert (ann.status, await kv.get("k")) == (409, None)


async def test_preview_says_that_a_key_becomes_permanent(kv: Client, ann: FormClient, namespace: str) -> None:
    revision = (await kv.put("k", "old")).revision
    lease = await kv.grant_lease(600)
    await kv.put("k", "new", lease=lease)
    await preview(ann, f"{namespace}k", revision)
    await kv.revoke_lease(lease)
    assert "loses its lease" in ann.text


async def test_key_with_a_new_lease_can_be_edited_instead(kv: Client, ann: FormClient, namespace: str) -> None:
    ended, lease = await kv.grant_lease(600), await kv.grant_lease(600)
    revision = (await kv.put("k", "old", lease=ended)).revision
    await kv.revoke_lease(ended)
    await kv.put("k", "new", lease=lease)
    await preview(ann, f"{namespace}k", revision)
    assert "create it again" not in ann.text
    await ann.get(ann.link("/keys/edit"))
    await ann.press("Preview changes", value="old")
    await ann.press("Write")
    item = await kv.get("k")
    await kv.revoke_lease(lease)
    assert (item.text, item.lease_id) == ("old", lease)


async def test_released_lock_is_not_restored(kv: Client, ann: FormClient, namespace: str) -> None:
    lease = await kv.grant_lease(600)
    key = f"a/{lease:x}"
    revision = (await kv.put(key, "ann", lease=lease)).revision
    await kv.delete(key)
    await preview(ann, namespace + key, revision)
    await kv.revoke_lease(lease)
    assert ("a lock or claim cannot be restored" in ann.text, ann.buttons()) == (True, [])


async def test_restore_replaces_only_the_value_that_was_shown(kv: Client, ann: FormClient, namespace: str) -> None:
    revision = (await kv.put("k", "first")).revision
    await kv.put("k", "second")
    await preview(ann, f"{namespace}k", revision)
    await kv.put("k", "third")
    await ann.press("Write")
    assert (ann.status, "- third" in ann.text, (await kv.get("k")).text) == (409, True, "third")
    form = ann.form("/keys/restore")
    await ann.send(form)
    assert (await kv.get("k")).text == "first"
    await preview(ann, f"{namespace}k", revision)
    assert "has this value already" in ann.text
    await kv.put("k", "fourth")
    await ann.send(form, _xsrf=ann.form("/keys/restore").fields["_xsrf"])
    assert (await kv.get("k")).text == "fourth"


async def test_version_that_a_compaction_kept_is_opened_compared_and_restored(
    own_node: EmbeddedNode, visitor: FormClient
) -> None:
    async with Client(own_node.endpoint, timeout=30) as kv:
        gone, kept = [(await kv.put("k", value)).revision for value in ("gone", "kept")]
        others = [(await kv.put("other", "")).revision for _ in range(5)]
        await kv.compact(others[-1])
        newest = (await kv.put("k", "mistake")).revision
        await visitor.get(f"/keys?key=k&old={kept}&new={newest}")
        assert "- kept + mistake" in visitor.text
        await visitor.get(f"/keys?key=k&revision={gone}")
        assert (visitor.status, "compacted" in visitor.text) == (409, True)
        await preview(visitor, "k", kept)
        await visitor.press("Write")
        assert (await kv.get("k")).text == "kept"
