"""Pages whose URL or form names a state that is missing, outdated or compacted."""

from __future__ import annotations

import pytest

from recipes import Client, ConfigStore
from recipes.ctl.console.pages import configurations
from recipes.ctl.console.versions import readable_revision
from recipes.ctl.operations.undelete.writer import UndoWriter
from recipes.errors import CompactedError
from tests.recipes.conftest import not_through_proxy
from tests.recipes.ctl.console.visitors import own_node

__all__ = ["own_node"]

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, pytest.mark.one_server_suffices]

SECRET_URL = "postgres://shop:hunter2@db/shop"


async def test_restore_needs_a_version_that_existed(kv, ann, namespace):
    earlier = (await kv.put("other", "")).revision
    await kv.put("k", "new")
    for query in (f"key={namespace}k", f"revision={earlier}"):
        await ann.get(f"/keys/restore?{query}")
        assert (ann.status, "Choose a version" in ann.text) == (400, True)
    await ann.get(f"/keys/restore?key={namespace}k&revision={earlier}")
    assert (ann.status, "did not exist at revision" in ann.text) == (404, True)


async def test_preview_of_a_restore_warns_of_a_value_that_does_not_parse(kv, ann, namespace):
    revision = (await kv.put("k.yaml", "{")).revision
    await kv.delete("k.yaml")
    await ann.get(f"/keys/restore?key={namespace}k.yaml&revision={revision}")
    assert (ann.status, "no longer valid YAML" in ann.text) == (200, True)
    assert "Restored" in await ann.press("Write anyway")


async def test_preview_of_a_restore_hides_a_secret_field(kv, ann, namespace):
    await kv.put("c@schema", {"type": "object", "properties": {"token": {"type": "string", "writeOnly": True}}})
    revision = (await kv.put("c", {"token": "hunter2"})).revision
    await kv.delete("c", prefix=True)
    await ann.get(f"/keys/restore?key={namespace}c&revision={revision}")
    assert ("token" in ann.text, "hunter2" in ann.body) == (True, False)


async def test_restore_that_loses_a_race_shows_the_value_that_won(kv, ann, namespace, monkeypatch):
    run = UndoWriter.run

    async def run_after_another_write(writer):
        await kv.put("k", "theirs")
        await run(writer)

    revision = (await kv.put("k", "old")).revision
    await kv.delete("k")
    await ann.get(f"/keys/restore?key={namespace}k&revision={revision}")
    monkeypatch.setattr(UndoWriter, "run", run_after_another_write)
    await ann.press("Write")
    assert (ann.status, "- theirs + old" in ann.text, (await kv.get("k")).text) == (409, True, "theirs")


async def test_restore_of_a_value_that_exceeds_the_request_limit_says_so(kv, ann, namespace, monkeypatch):
    async def refuse(writer):
        writer.too_large.append(b"k")

    revision = (await kv.put("k", "old")).revision
    await kv.delete("k")
    await ann.get(f"/keys/restore?key={namespace}k&revision={revision}")
    monkeypatch.setattr(UndoWriter, "run", refuse)
    await ann.press("Write")
    assert (ann.status, "too large for a txn" in ann.text) == (409, True)


async def test_version_stays_readable_exactly_until_a_compaction_passes_the_next_one(own_node):
    async with Client(own_node.endpoint, timeout=30) as kv:
        absent = (await kv.put("other", "")).revision
        written = (await kv.put("k", "kept")).revision
        others = [(await kv.put("other", "")).revision for _ in range(6)]
        replaced = (await kv.put("k", "new")).revision
        assert await readable_revision(kv, b"k", written) == written
        for revision in others:
            await kv.compact(revision)
            assert await readable_revision(kv, b"k", written) == revision
        for key in (b"k", b"never written"):
            with pytest.raises(CompactedError):
                await readable_revision(kv, key, absent)
        await kv.compact(replaced)
        with pytest.raises(CompactedError):
            await readable_revision(kv, b"k", written)


async def test_editor_keeps_showing_the_version_that_its_url_names(kv, ann, namespace):
    first = (await kv.put("k", "first")).revision
    second = (await kv.put("k", "second")).revision
    for at, text in ((0, ""), (first, "first"), (second, "second")):
        await ann.get(f"/keys/edit?key={namespace}k&at={at}")
        assert ann.form("/keys/edit").fields["value"] == text
        assert ("Another client changed this key" in ann.text) is (at != second)


async def test_editor_shows_a_secret_only_after_a_confirmation(kv, ann, namespace):
    await ConfigStore(kv, "c").publish({"url": SECRET_URL})
    assert "hunter2" not in await ann.get(f"/keys/edit?key={namespace}c")
    assert "hunter2" in await ann.get(ann.link(f"/keys/edit?key={namespace}c&reveal=1"))


async def test_preview_says_whether_the_value_or_the_stored_key_has_changed(kv, ann, namespace):
    await kv.put("k", "same")
    await ann.get(f"/keys/edit?key={namespace}k")
    form = ann.form("/keys/edit")
    assert "The value is unchanged" in await ann.send(form, step="review")
    await kv.put("k", "theirs")
    assert "Another client changed this key" in await ann.send(form, step="review")


async def test_preview_of_a_publish_says_what_has_changed_meanwhile(kv, ann, namespace):
    store = ConfigStore(kv, "c")
    await store.publish({"size": 1})
    await ann.get(f"/configurations/publish?in={namespace}&key=c")
    await ann.press("Preview changes", document='{"size": 2}')
    assert ("while you were editing" in ann.text, "A canary rollout has" in ann.text) == (False, False)
    form = ann.form("/configurations/publish")
    await store.publish({"size": 3})
    await store.stage({"size": 4}, percent=10)
    await ann.send(form, step="review")
    assert ("while you were editing" in ann.text, "A canary rollout has" in ann.text) == (True, True)


async def test_editor_says_that_the_advised_option_belongs_to_kvctl(kv, ann, namespace):
    await ConfigStore(kv, "c").publish({"size": 1})
    await ann.get(f"/configurations/publish?in={namespace}&key=c")
    await ann.press("Preview changes", document="")
    assert "That option belongs to kvctl config publish." in ann.text


async def test_history_links_to_older_versions_only_if_there_are_any(kv, ann, namespace, monkeypatch):
    monkeypatch.setattr(configurations, "VERSIONS", 2)
    store = ConfigStore(kv, "c")
    for name in ("ada", "bob", "cyd", "dan"):
        await store.publish({"owner": name.upper()}, why=f"by-{name}")
    page = f"/configurations?in={namespace}&key=c"
    await ann.get(page)
    assert ("by-cyd" in ann.text, "by-bob" in ann.text) == (True, False)
    await ann.get(ann.link(f"{page}&newer=2"))
    assert [text in ann.text for text in ("by-cyd", "by-bob", "by-ada", "Older versions")] == [False, True, True, False]


@not_through_proxy("does not answer progress requests")
async def test_newest_revision_can_be_undeleted(kv, ann, namespace):
    await kv.put("k", "1")
    revision = (await kv.delete("k")).revision
    assert "Restore 1 key?" in await ann.get(f"/keys/undelete?below={namespace}&revision={revision}")


@not_through_proxy("does not answer progress requests")
async def test_overwrite_is_no_deletion(kv, ann, namespace):
    await kv.put("k", "1")
    revision = (await kv.put("k", "2")).revision
    assert "deleted nothing here" in await ann.get(f"/keys/undelete?below={namespace}&revision={revision}")
    await ann.get(f"/keys/deleted?below={namespace}")
    assert (ann.status, ann.links("/keys/undelete")) == (200, [])
