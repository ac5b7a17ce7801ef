"""A key's history lists every version that a read can find, or says that its search was cut short."""

from __future__ import annotations

import random

import pytest

from recipes import Client
from recipes.ctl.console import versions
from recipes.ctl.console.pages import keys
from recipes.ctl.console.versions import Deletion, read_versions
from recipes.ctl.inventory.alerts.monitor import Monitor
from tests.recipes.conftest import not_through_proxy
from tests.recipes.ctl.console.form_client import FormClient

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, not_through_proxy("does not answer progress requests")]

History = list[tuple[int, bytes | None]]


async def by_reads(kv: Client, key: bytes, first: int, last: int) -> History:
    """Return the versions that reading a key at each revision finds, newest first."""
    found: History = []
    before = None
    for revision in range(first, last + 1):
        item = await kv.get(key, revision=revision)
        if item is not None and (before is None or item.mod_revision != before.mod_revision):
            found.append((item.mod_revision, item.value))
        elif item is None and before is not None:
            found.append((revision, None))
        before = item
    return found[::-1]


async def listed(kv: Client, key: bytes, revision: int, limit: int, known: dict[int, Deletion]) -> History:
    """Return the versions on all pages. ``known`` belongs to the first page, which stays open."""
    found: History = []
    while revision:
        page = await read_versions(kv, key, revision=revision, limit=limit, known={} if found else known)
        assert not page.is_cut_short
        assert len(page.found) == limit or not page.more
        found += [(version.revision, version.value) for version in page.found]
        revision = page.more
    return found


@pytest.mark.parametrize("seed", range(3))
async def test_history_equals_what_reads_find_at_each_revision(kv: Client, seed: int) -> None:
    rng = random.Random(seed)
    first = last = (await kv.put("other", "")).revision
    known: dict[bytes, dict[int, Deletion]] = {b"k": {}, b"k2": {}}
    for round_number in range(3):
        for step in range(25):
            key = rng.choice(list(known))
            match rng.choice(("put", "put", "delete", "others")):
                case "put":
                    await kv.put(key, f"{round_number}.{step}")
                case "delete":
                    await kv.delete(key)
                case "others":
                    for _ in range(rng.choice((1, 10, 25))):
                        await kv.put("other", "")
        newest = (await kv.range("other")).revision
        if round_number == 1:
            first = rng.randint(first + 1, last)
            await kv.compact(first)
        last = newest
        for key, searches in known.items():
            expected = await by_reads(kv, key, first, last)
            assert await listed(kv, key, last, rng.choice((1, 3, 20)), searches) == expected


async def restore_after_other_writes(kv: Client) -> None:
    await kv.put("k", "created")
    await kv.put("k", "edited")
    await kv.delete("k")
    for _ in range(10):
        await kv.put("other", "")
    await kv.put("k", "restored")


async def test_page_lists_the_versions_before_a_restore(kv: Client, ann: FormClient, namespace: str) -> None:
    await restore_after_other_writes(kv)
    await ann.get(f"/keys?key={namespace}k")
    assert ann.body.count('name="old"') == 4
    assert "cut short" not in ann.text


async def test_page_of_a_large_etcd_says_that_it_searched_only_a_part_and_offers_the_rest(
    kv: Client, ann: FormClient, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Monitor, "counts_quickly", False)
    monkeypatch.setattr(keys, "ETCD_REPLAYED_REVISIONS_MAX", 5)
    await restore_after_other_writes(kv)
    await ann.get(f"/keys?key={namespace}k")
    assert "The search of the history was cut short" in ann.text
    await ann.get(ann.link(f"/keys?key={namespace}k&whole="))
    assert (ann.body.count('name="old"'), "cut short" in ann.text) == (4, False)


async def test_search_that_runs_out_of_time_says_so(kv: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(versions, "REPLAY_SECONDS_MAX", -1)
    await restore_after_other_writes(kv)
    assert (await read_versions(kv, b"k", revision=(await kv.range("k")).revision)).is_cut_short


async def test_open_page_replays_each_revision_once(kv: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    await restore_after_other_writes(kv)
    await kv.delete("k")
    known: dict[int, Deletion] = {}
    await read_versions(kv, b"k", revision=(await kv.put("other", "")).revision, known=known)
    entries = len(known)
    replayed = []
    original = versions.replay

    def replay(client, span, first, last, **options):
        replayed.append((first, last))
        return original(client, span, first, last, **options)

    monkeypatch.setattr(versions, "replay", replay)
    newest = (await kv.put("other", "")).revision
    assert len((await read_versions(kv, b"k", revision=newest, known=known)).found) == 5
    assert (replayed, len(known)) == ([(newest, newest)], entries)
