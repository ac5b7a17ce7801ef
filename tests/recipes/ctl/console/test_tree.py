"""Levels of the tree, beside what a plain listing of all keys says."""

from __future__ import annotations

import random

import pytest

from recipes import Client, Put
from recipes.ctl.inventory.reading.folders import PAGE_ENTRIES, Entry, read_level, read_level_with

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, pytest.mark.one_server_suffices]


def expected(keys: list[bytes], below: bytes) -> list[Entry]:
    """Return the level that follows from all keys."""
    found: dict[bytes, int] = {}
    for key in sorted(keys):
        if key.startswith(below):
            name, slash, _ = key[len(below) :].partition(b"/")
            found[name + slash] = found.get(name + slash, 0) + len(slash)
    return [Entry(below + name, name, count) for name, count in found.items()]


async def test_console_key_tree_lists_the_same_entries_as_a_full_key_listing_at_any_page_size(kv: Client) -> None:
    rng = random.Random(7)
    keys = [
        b"/".join(rng.choice((b"", b"a", b"ab", b"b\xff", b"c0", b"c", b"d-%d" % rng.randrange(40))) for _ in range(n))
        for n in (1, 2, 3, 4)
        for _ in range(150)
    ]
    keys = sorted({key for key in keys if key})
    for start in range(0, len(keys), 100):
        await kv.txn(then=[Put(key, "") for key in keys[start : start + 100]])
    for below in (b"", b"a/", b"/", b"c/", b"c/a/", b"nothing/", b"b\xff/"):
        for limit in (100, 1, 3):
            for counted in (True, False):
                entries: list[Entry] = []
                start = b""
                while True:
                    level = await read_level(kv, below, start=start, limit=limit, counted=counted)
                    assert len(level.entries) <= limit
                    entries += level.entries
                    if not level.more:
                        break
                    start = level.more
                    left = sum(key.startswith(below) and key >= start for key in keys)
                    assert level.left in ((left,) if counted else (left, 0))
                if all(entry.keys for entry in entries if entry.is_folder):
                    assert entries == expected(keys, below)
                else:
                    assert not counted
                    assert [entry.key for entry in entries] == [entry.key for entry in expected(keys, below)]


@pytest.mark.parametrize("counted", [True, False])
async def test_key_tree_page_shows_the_selected_entry_among_its_neighbours(kv: Client, counted: bool) -> None:
    names = [f"{number:04}{'/x' * (number % 2)}" for number in range(3 * PAGE_ENTRIES)]
    for start in range(0, len(names), 100):
        await kv.txn(then=[Put(f"a/{name}", "") for name in names[start : start + 100]])
    for wanted, is_first_page in ((b"a/0000", True), (b"a/0099/", True), (b"a/0100", False), (b"a/0255/", False)):
        level = await read_level_with(kv, b"a/", wanted, counted=counted)
        shown = [entry.key for entry in level.entries]
        assert wanted in shown
        assert (level.start == b"") == is_first_page
        assert is_first_page or shown.index(wanted) == int(wanted[5:6])
    await kv.txn(then=[Put(f"b/{number:04}", "") for number in range(2 * PAGE_ENTRIES // 2)])
    await kv.txn(then=[Put("b/~", "")])
    level = await read_level_with(kv, b"b/", b"b/~", counted=counted)
    assert [entry.key for entry in level.entries] == [b"b/~"]


@pytest.mark.parametrize("counted", [True, False])
async def test_key_tree_of_some_ranges_lists_the_keys_in_them(endpoint: str, namespace: str, counted: bool) -> None:
    rng = random.Random(7)
    top = namespace.encode()
    keys = sorted({top + b"/".join(rng.choices((b"a", b"ab", b"b", b"c"), k=rng.randint(1, 3))) for _ in range(100)})
    async with Client(endpoint, timeout=30) as kv:
        await kv.txn(then=[Put(key, "") for key in keys])
        for limit in (100, 1, 2) * 4:
            bounds = sorted(rng.sample(keys, 8))
            parts = list(zip(bounds[::2], bounds[1::2], strict=True))
            level = await read_level(kv, top, limit=limit, counted=counted, parts=parts)
            entries = list(level.entries)
            while level.more:
                level = await read_level(kv, top, start=level.more, limit=limit, counted=counted, parts=parts)
                assert len(level.entries) <= limit
                entries += level.entries
            wanted = expected([key for key in keys if any(first <= key < end for first, end in parts)], top)
            assert [entry.key for entry in entries] == [entry.key for entry in wanted]
            assert entries == wanted or not counted
