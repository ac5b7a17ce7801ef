"""The pages about keys: what they show, and the whole way of a change."""

from __future__ import annotations

from urllib.parse import quote

import pytest

from recipes import Client, Put
from recipes.ctl.console.versions import read_versions
from tests.recipes.ctl.console.form_client import FormClient
from tests.recipes.ctl.console.samples import HOSTILE

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, pytest.mark.one_server_suffices]


@pytest.fixture
def top(namespace: str) -> str:
    """The folder of the test: the console sees the whole store."""
    return namespace


async def test_console_overview_shows_a_healthy_cluster_with_its_member_count_and_leader(
    ann: FormClient, top: str
) -> None:
    assert "All is well" in await ann.get(f"/?in={top}")
    assert "A single member, without replicas." in ann.text
    assert "leader" in ann.text
    assert "Everything" not in ann.body


async def test_console_key_tree_opens_at_the_page_of_the_selected_key(kv: Client, ann: FormClient, top: str) -> None:
    names = [f"{number:03}/x" for number in range(250)]
    for start in range(0, len(names), 100):
        await kv.txn(then=[Put(name, "") for name in names[start : start + 100]])
    await ann.get(f"/keys?key={top}234/x")
    assert "230/ 1 231/ 1 232/ 1 233/ 1 234/ 1 x 235/" in ann.text.replace("· ", "")
    assert "From the beginning" in ann.text
    await ann.get(f"/keys?below={top}")
    assert "000/ 1 001/ 1" in ann.text


async def test_console_html_escapes_keys_and_values(kv: Client, ann: FormClient, top: str) -> None:
    for name in HOSTILE:
        await kv.put(name, name)
    page = await ann.get(f"/keys?below={quote(top)}")
    for name in HOSTILE:
        key = quote(top.encode() + name, safe="/:,@")
        assert f"/keys?key={key}".replace("&", "&amp;") in page or b"/" in name
        page_of_key = await ann.get(f"/keys?key={quote(top.encode() + name)}")
        assert ann.status == 200
        edit = await ann.get(f"/keys/edit?key={quote(top.encode() + name)}")
        for text in (page, page_of_key, edit):
            assert "<script>alert" not in text
            assert "<img src=x" not in text
            assert "\u202e" not in text.partition("<textarea")[0]
        await ann.send(ann.form("/keys/edit"), step="review")
        assert "The value is unchanged" in ann.text


async def test_console_previews_a_key_edit_before_writing_it(kv: Client, ann: FormClient, top: str) -> None:
    lease = await kv.grant_lease(600)
    before = await kv.put("app", '{"size": 4, "name": "x"}', lease=lease)
    await ann.get(f"/keys?key={top}app")
    await ann.get(f"/keys/edit?key={top}app&at={before.revision}")
    form = ann.form("/keys/edit")
    assert form.fields["value"] == '{\n  "size": 4,\n  "name": "x"\n}'
    await ann.send(form, value=form.fields["value"].replace("4", "5"), step="review")
    assert '- "size": 4, + "size": 5,' in ann.text
    assert (await kv.get("app")).mod_revision == before.revision  # type: ignore[union-attr]
    await ann.send(ann.form("/keys/edit"), step="write")
    assert "Saved" in ann.text
    written = await kv.get("app")
    assert written is not None
    assert (written.text, written.lease_id) == ('{"size": 5, "name": "x"}', lease)
    await kv.revoke_lease(lease)


async def test_console_shows_a_conflict_for_a_concurrent_key_edit(kv: Client, ann: FormClient, top: str) -> None:
    await kv.put("app", "one")
    await ann.get(f"/keys/edit?key={top}app")
    await ann.send(ann.form("/keys/edit"), value="mine", step="review")
    await kv.put("app", "theirs")
    await ann.send(ann.form("/keys/edit"), step="write")
    assert ann.status == 409
    assert "Another client changed this key" in ann.text
    assert "theirs" in ann.text
    assert (await kv.get("app")).text == "theirs"  # type: ignore[union-attr]
    await ann.send(ann.form("/keys/edit"), step="write")
    assert (await kv.get("app")).text == "mine"  # type: ignore[union-attr]


async def test_console_edit_preview_warns_about_invalid_syntax(kv: Client, ann: FormClient, top: str) -> None:
    await kv.put("a", '{"size": 4}')
    await kv.put("b.yaml", "size: 4")
    for name, text in (("a", '{"size": '), ("b.yaml", "size: [")):
        await ann.get(f"/keys/edit?key={top}{name}")
        await ann.send(ann.form("/keys/edit"), value=text, step="review")
        assert "is no longer valid" in ann.text
        assert "Write anyway" in ann.text


async def test_console_restores_an_old_version_of_a_deleted_key(kv: Client, ann: FormClient, top: str) -> None:
    first = await kv.put("app", "one")
    await kv.put("app", "two")
    await kv.delete("app")
    page = await ann.get(f"/keys?key={top}app")
    assert "It does not exist any more." in page
    assert "deleted" in page
    await ann.get(f"/keys?key={top}app&revision={first.revision}")
    assert "Restore this version" in ann.text
    await ann.get(ann.link("/keys/restore"))
    await ann.press("Write")
    assert (await kv.get("app")).text == "one"  # type: ignore[union-attr]


async def test_console_edits_binary_values_as_hex_and_preserves_line_endings(
    kv: Client, ann: FormClient, top: str
) -> None:
    await kv.put("bytes", b"\x00\xff")
    await ann.get(f"/keys/edit?key={top}bytes")
    await ann.send(ann.form("/keys/edit"), value="00 fe", step="review")
    await ann.send(ann.form("/keys/edit"), step="write")
    assert (await kv.get("bytes")).value == b"\x00\xfe"  # type: ignore[union-attr]
    await ann.get(f"/keys/edit?key={top}bytes")
    await ann.send(ann.form("/keys/edit"), value="zz", step="review")
    assert (ann.status, ann.form("/keys/edit").fields["value"]) == (400, "zz")
    assert "two hexadecimal digits" in ann.text
    await kv.put("lines", b"a\r\nb\r\n")
    await ann.get(f"/keys/edit?key={top}lines")
    await ann.send(ann.form("/keys/edit"), value="a\r\nc\r\n", step="write")
    assert (await kv.get("lines")).value == b"a\r\nc\r\n"  # type: ignore[union-attr]


async def test_console_creates_and_deletes_a_key(kv: Client, ann: FormClient, top: str) -> None:
    await ann.get(f"/keys/edit?below={top}")
    await ann.send(ann.form("/keys/edit"), name="", value="x", step="review")
    assert "Enter a name for the key" in ann.text
    await ann.send(ann.form("/keys/edit"), name=f"{top}new", value="x", step="review")
    await ann.send(ann.form("/keys/edit"), step="write")
    assert (await kv.get("new")).text == "x"  # type: ignore[union-attr]
    await ann.get(f"/keys/delete?key={top}new")
    form = ann.form("/keys/delete")
    await kv.put("new", "changed meanwhile")
    await ann.send(form)
    assert "changed meanwhile" in ann.text
    assert "so it was not deleted" in ann.text
    await ann.send(ann.form("/keys/delete"))
    assert await kv.get("new") is None


@pytest.mark.parametrize("others", [4, 40])
@pytest.mark.parametrize("is_compacted", [False, True])
async def test_console_shows_the_history_of_a_short_lived_key(
    kv: Client, ann: FormClient, top: str, others: int, is_compacted: bool
) -> None:
    start = await kv.put("other", "x")
    if is_compacted:
        await kv.compact(start.revision)
    await kv.put("k", "its last value")
    await kv.delete("k")
    for number in range(others):
        await kv.put(f"k{number}", "x")
    assert "its last value" in await ann.get(f"/keys?key={top}k")
    assert "compacted" not in ann.text


@pytest.mark.parametrize(
    ("start", "shown"),
    [(b"\xff" * 4999, "ff 42"), (b"word " * 44_200, "word B"), (b"line\n" * 44_200, "+ B")],
    ids=["bytes", "one line", "lines"],
)
async def test_console_compares_the_ends_of_large_values(
    kv: Client, ann: FormClient, top: str, start: bytes, shown: str
) -> None:
    old, new = [(await kv.put("k", start + end)).revision for end in (b"A", b"B")]
    await ann.get(f"/keys?key={top}k&old={old}&new={new}")
    difference = ann.text.partition("From revision")[2]
    assert shown in difference
    assert len(difference) < 1000


@pytest.mark.parametrize(
    ("key", "stored"), [("ports.yaml", "[80, 443]"), ("ports", "[80, 443]"), ("ports", '{"a":[80,443]}')]
)
async def test_console_keeps_a_single_line_that_stops_being_json(
    kv: Client, ann: FormClient, top: str, key: str, stored: str
) -> None:
    await kv.put(key, stored)
    await ann.get(f"/keys/edit?key={top}{key}")
    await ann.press("Preview changes", value=ann.form("/keys/edit").fields["value"].replace("443", "https"))
    await ann.send(ann.form("/keys/edit"), step="write")
    assert (await kv.get(key)).text == stored.replace("443", "https")  # type: ignore[union-attr]


async def test_key_version_history_is_paginated_newest_first_and_stops_at_the_compacted_revision(kv: Client) -> None:
    revisions = []
    for value in ("a", "b", None, "c", "d", None):
        revisions.append((await (kv.delete("k") if value is None else kv.put("k", value))).revision)
        for _ in range(5):
            await kv.put("other", "x")
    now = (await kv.get("other")).mod_revision  # type: ignore[union-attr]
    found = await read_versions(kv, b"k", revision=now, limit=4)
    assert [version.revision for version in found.found] == revisions[:1:-1]
    rest = await read_versions(kv, b"k", revision=found.more)
    assert [version.revision for version in rest.found] == revisions[1::-1]
    assert [version.value for version in rest.found] == [b"b", b"a"]
    await kv.compact(revisions[1])
    found = await read_versions(kv, b"k", revision=now)
    assert [version.revision for version in found.found] == revisions[:0:-1]
    assert found.is_compacted
