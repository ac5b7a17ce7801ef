"""The hits of a search, their excerpts, and the cursor from which it continues."""

from __future__ import annotations

import pytest
import pytest_asyncio

from recipes import Client, ConfigStore
from recipes.ctl.console import search as searching
from recipes.ctl.console.search import AROUND_CHARS, Hit, search

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, pytest.mark.one_server_suffices]


@pytest_asyncio.fixture
async def find(endpoint, namespace):
    """Runs one batch of a search in the test's namespace."""
    async with Client(endpoint, timeout=30) as client:
        yield lambda text, start=b"": search(client, text, below=namespace.encode(), start=start)


async def test_full_batch_counts_the_keys_up_to_its_last_hit_and_the_next_one_continues(
    kv, find, namespace, monkeypatch
):
    monkeypatch.setattr(searching, "HITS_MAX", 2)
    for key, value in (("a", "needle"), ("b", "hay"), ("c", "needle"), ("d", "hay"), ("needle", "hay")):
        await kv.put(key, value)
    first = await find(b"NEEDLE")
    assert ([hit.key.decode() for hit in first.hits], first.searched) == ([f"{namespace}a", f"{namespace}c"], 3)
    rest = await find(b"NEEDLE", first.next)
    assert (rest.hits, rest.searched, rest.next) == ((Hit(f"{namespace}needle".encode(), b""),), 2, b"")


@pytest.mark.parametrize("before", [0, AROUND_CHARS, AROUND_CHARS + 1])
async def test_excerpt_has_a_limited_context_on_both_sides(kv, find, before):
    await kv.put("k", "<" * before + "needle" + ">" * (AROUND_CHARS + 1))
    (hit,) = (await find(b"needle")).hits
    assert hit.around == b"<" * min(before, AROUND_CHARS) + b"needle" + b">" * AROUND_CHARS


async def test_search_does_not_confirm_a_guessed_secret(kv, find):
    await ConfigStore(kv, "c").publish({"url": "postgres://shop:hunter2@db/shop"})
    assert (await find(b"postgres")).hits
    assert (await find(b"hunter2")).hits == ()
