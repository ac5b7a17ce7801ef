"""Which version a process falls back to if the active one is invalid or deleted, and what the search costs."""

from __future__ import annotations

import itertools
import json
from pathlib import Path

import pytest
from pydantic import Field, field_validator

from recipes import Client, ConfigInvalidError, ConfigStore, UnavailableError
from tests.recipes.config.network import Network
from tests.recipes.config.pool import DEFAULT_SIZE, OTHERS, REJECTED, Pool, in_use, pool_config
from tests.support.waiting import SECONDS_MAX

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, pytest.mark.one_server_suffices]

HISTORY = "c@history/"
LAST_GOOD = "c@refused/@last-good"


async def put(kv: Client, key: str, value: object) -> int:
    return (await kv.put(key, value)).revision


async def put_last_good(kv: Client, size: int, version: int) -> None:
    """Store the copy that a running process leaves when it rejects a version."""
    await kv.put(LAST_GOOD, {"kept": version, "keys": {"": json.dumps({"size": size})}})


async def starts_with(network: Network, key: str = "c", **options: object) -> tuple[int, int]:
    """Return what a new process uses. It ends before it has reported anything."""
    network.hold_read(f"{key}@schema")
    async with pool_config(network, key, store_schema=True, **options) as config:
        await network.settle()
        return in_use(config)


async def fails_to_start(network: Network, **options: object) -> None:
    with pytest.raises(ConfigInvalidError):
        await starts_with(network, **options)


@pytest.mark.parametrize("order", list(itertools.permutations(["history", "copy", "cache"])), ids="-".join)
async def test_newest_fallback_wins_whichever_source_has_it(
    kv: Client, network: Network, store: ConfigStore, tmp_path: Path, order: tuple[str, ...]
) -> None:
    versions = {}
    for size, source in enumerate(order, 1):
        versions[source] = await (
            store.publish({"size": size}) if source == "history" else put(kv, "c", {"size": size})
        )
        if source == "cache":
            await starts_with(network, cache=tmp_path / "cache")
        # Deleting the key hides this version from the history and from the search of earlier revisions.
        await kv.delete("c")
    await put_last_good(kv, order.index("copy") + 1, versions["copy"])
    await kv.put("c", "{")
    assert await starts_with(network, cache=tmp_path / "cache") == (3, versions[order[-1]])


async def test_older_copy_does_not_replace_a_newer_version_from_the_history(
    kv: Client, network: Network, store: ConfigStore
) -> None:
    older = await store.publish({"size": 1})
    newer = await store.publish({"size": 2})
    await kv.delete("c")
    await put_last_good(kv, 1, older)
    await kv.put("c", "{")
    assert await starts_with(network) == (2, newer)


@pytest.mark.parametrize("failed", [HISTORY, LAST_GOOD, "c"])
async def test_unreadable_source_does_not_hide_the_others(
    kv: Client, network: Network, store: ConfigStore, failed: str
) -> None:
    good = await store.publish({"size": 1})
    await kv.put("c", {"size": 0})
    if failed == "c":
        # Let the first read of the key succeed, because it fetches the active version.
        network.hold_read("c").set()
    if failed == LAST_GOOD:
        # Let the first read of this key succeed, because every start makes it before it looks for a fallback.
        network.hold_read(LAST_GOOD).set()
    network.fail_read(failed)
    assert await starts_with(network) == (1, good)


@pytest.mark.parametrize("key", ["c", "c.yaml"])
async def test_search_validates_each_version_once_and_stops_at_the_newest_valid_one(
    kv: Client, network: Network, key: str
) -> None:
    validated = []

    class Recording(Pool):
        @field_validator("size", mode="before")
        @classmethod
        def record(cls, size: int) -> int:
            validated.append(size)
            return size

    store = ConfigStore(kv, key)
    await store.publish({"size": 1})
    good = await store.publish({"size": 2})
    await store.publish({"size": 0})
    assert await starts_with(network, key, model=Recording, default=None) == (2, good)
    # A YAML document is validated a second time, to check for ambiguous numbers.
    assert validated == ([0, 2] if key == "c" else [0, 0, 2])
    assert network.reads.count(key) == 2


async def test_version_that_breaks_a_rule_across_fields_is_no_fallback(network: Network, store: ConfigStore) -> None:
    good = await store.publish({"size": 1})
    await store.publish({"low": 200})
    await store.publish({"low": 300})
    assert await starts_with(network) == (1, good)


async def test_search_covers_20_earlier_revisions(kv: Client, network: Network) -> None:
    good = await put(kv, "c", {"size": 1})
    for number in range(20):
        await kv.put("c", {"size": -number})
    assert await starts_with(network) == (1, good)
    await kv.put("c", "{")
    await fails_to_start(network)


async def test_search_finds_a_version_that_was_replaced_by_the_next_revision(kv: Client, network: Network) -> None:
    await kv.put("c", {"size": 1})
    good = await put(kv, "c", {"size": 2})
    await kv.put("c", "{")
    assert await starts_with(network) == (2, good)


async def test_search_does_not_go_back_beyond_a_deletion(kv: Client, network: Network) -> None:
    await kv.put("c", {"size": 1})
    await kv.delete("c")
    await kv.put("c", "{")
    await fails_to_start(network)
    assert network.reads.count("c") == 2


async def test_copy_from_a_replaced_store_is_no_fallback(kv: Client, network: Network) -> None:
    active = await put(kv, "c", "{")
    await put_last_good(kv, 2, active + 1)
    await fails_to_start(network)


async def test_partial_writes_of_a_tree_that_was_never_valid_are_no_fallback(kv: Client, network: Network) -> None:
    await kv.put("c/size", "2")
    await kv.put("c/low", "200")
    await fails_to_start(network, tree=True)


@pytest.mark.parametrize("source", ["revisions", "copy"])
async def test_tree_that_lost_a_key_falls_back_to_its_last_complete_state(
    kv: Client, network: Network, source: str
) -> None:
    await kv.put("c/high", "300")
    if source == "revisions":
        await ConfigStore(kv, "c", tree=True).publish({"high": 300})
    good = await put(kv, "c/low", "200")
    async with pool_config(network, tree=True) as running:
        if source == "revisions":
            await running.close()
        await kv.delete("c/high")
        await network.settle()
    async with pool_config(network, tree=True) as config:
        assert (config.current, config.version) == (Pool(low=200, high=300), good)


async def test_tree_skips_history_entries_that_are_not_trees(kv: Client, network: Network, store: ConfigStore) -> None:
    good = await store.publish({"size": 1})
    await store.publish({"size": 2, "hosts": ["a"]})
    await kv.put("c/size", "0")
    assert await starts_with(network, tree=True) == (1, good)


async def test_running_process_keeps_its_version_without_a_search_and_leaves_a_copy(
    kv: Client, network: Network, store: ConfigStore
) -> None:
    good = await store.publish({"size": 1})
    async with pool_config(network) as config:
        rejected = await store.publish({"size": 0})
        await network.settle()
        assert (in_use(config), network.problems) == ((1, good), [REJECTED])
        assert [(one.version, one.using) for one in await store.refusals()] == [(rejected, good)]
        assert (await kv.get(LAST_GOOD)).json()["kept"] == good
        assert HISTORY not in network.reads
        await store.publish({"size": 2})
        await network.settle()
        assert network.problems == []


@pytest.mark.parametrize("tree", [False, True])
async def test_deleted_document_is_kept_from_one_search_at_the_start(kv: Client, network: Network, tree: bool) -> None:
    store = ConfigStore(kv, "c", tree=tree)
    good = await store.publish({"size": 1})
    head = "c/" if tree else "c"
    await kv.delete(head, prefix=tree)
    async with pool_config(network, tree=tree, on_deleted="keep") as config:
        # Staging a version causes another reload.
        await store.stage({"size": 2}, labels=OTHERS)
        await network.settle()
        assert (in_use(config), config.refused, network.problems) == ((1, good), 1, [REJECTED])
    assert sorted(network.reads) == sorted([head, "c@staged", HISTORY, LAST_GOOD, LAST_GOOD])
    assert not await kv.range("c@refused/", prefix=True)


async def test_deleted_document_is_kept_from_the_copy_of_a_running_process(kv: Client, network: Network) -> None:
    good = await put(kv, "c", {"size": 1})
    await put_last_good(kv, 1, good)
    await kv.delete("c")
    assert await starts_with(network, on_deleted="keep") == (1, good)
    assert await starts_with(network) == (DEFAULT_SIZE, 0)


async def test_deletion_of_a_document_that_was_never_valid_ends_the_rejection(kv: Client, network: Network) -> None:
    async with pool_config(network, on_deleted="keep") as config:
        await kv.put("c", "{")
        await config.wait_refused(timeout=SECONDS_MAX)
        await kv.delete("c")
        await network.settle()
        assert (in_use(config), config.last_error, network.problems) == ((DEFAULT_SIZE, 0), None, [])


class Stricter(Pool):
    size: int = Field(DEFAULT_SIZE, ge=3)


@pytest.mark.parametrize("is_cut", [False, True])
async def test_cached_version_that_a_new_model_rejects_is_no_fallback(
    network: Network, store: ConfigStore, tmp_path: Path, is_cut: bool
) -> None:
    good = await store.publish({"size": 5})
    await store.publish({"size": 1})
    await starts_with(network, cache=tmp_path / "cache")
    network.is_cut = is_cut
    options = {"model": Stricter, "default": Stricter(), "cache": tmp_path / "cache"}
    if is_cut:
        with pytest.raises(ConfigInvalidError, match="came from the cache file"):
            await starts_with(network, **options)
    else:
        assert await starts_with(network, **options) == (5, good)
    # During an outage the history is not read, because each fallback source would delay the start by a timeout.
    assert (HISTORY in network.reads) is not is_cut


@pytest.mark.parametrize("stored", ["nothing", "older", "newer"])
async def test_after_an_outage_the_cached_version_gives_way_only_to_a_newer_fallback(
    kv: Client, network: Network, store: ConfigStore, tmp_path: Path, stored: str
) -> None:
    if stored == "older":
        await store.publish({"size": 1})
    expected = (2, await put(kv, "c", {"size": 2}))
    await starts_with(network, cache=tmp_path / "cache")
    if stored == "newer":
        expected = (3, await store.publish({"size": 3}))
    await kv.delete("c")
    await kv.put("c", "{")
    network.is_cut = True
    async with pool_config(network, cache=tmp_path / "cache") as config:
        await network.restore()
        assert (in_use(config), config.refused) == (expected, 1)


async def test_store_wins_over_a_cached_version_with_the_same_number(
    network: Network, store: ConfigStore, tmp_path: Path
) -> None:
    good = await store.publish({"size": 1})
    cache = tmp_path / "cache"
    await starts_with(network, cache=cache)
    record = json.loads(cache.read_text())
    # Alter the cached document, as if the file came from a store that has since been replaced.
    record["keys"][0][1] = '{"size": 2}'
    cache.write_text(json.dumps(record))
    await store.publish({"size": 0})
    assert await starts_with(network, cache=cache) == (1, good)


async def test_cached_version_from_a_replaced_store_is_left_as_a_copy_only_for_that_rejection(
    kv: Client, network: Network, store: ConfigStore, tmp_path: Path
) -> None:
    version = await put(kv, "c", {"size": 2})
    cache = tmp_path / "cache"
    await starts_with(network, cache=cache)
    record = json.loads(cache.read_text())
    record["keys"][0][-1] = version + 1000
    cache.write_text(json.dumps(record))
    await kv.put("c", "{")
    async with pool_config(network, cache=cache) as config:
        await network.settle()
        assert in_use(config) == (2, version + 1000)
        assert len(await store.refusals()) == 1
    assert await starts_with(network) == (2, version + 1000)
    await kv.put("c", {"size": 3})
    good = await put(kv, "c", {"size": 5})
    await kv.put("c", "[")
    assert await starts_with(network) == (5, good)


async def test_start_error_suggests_a_correction_only_if_a_version_is_stored(kv: Client, network: Network) -> None:
    with pytest.raises(ConfigInvalidError) as missing:
        await pool_config(network, default=None).open()
    version = await put(kv, "c", {"low": 200})
    with pytest.raises(ConfigInvalidError) as invalid:
        await pool_config(network, default=None).open()
    assert (missing.value.mod_revision, hasattr(missing.value, "__notes__")) == (0, False)
    assert (invalid.value.mod_revision, hasattr(invalid.value, "__notes__")) == (version, True)


@pytest.mark.parametrize("deleted", ["c", "common"])
@pytest.mark.parametrize("on_deleted", ["keep", "default"])
async def test_after_an_outage_a_deleted_document_is_loaded_only_if_it_is_to_be_kept(
    kv: Client, network: Network, deleted: str, on_deleted: str
) -> None:
    await ConfigStore(kv, deleted).publish({"size": 1})
    await kv.delete(deleted)
    network.is_cut = True
    async with pool_config(network, base="common", on_deleted=on_deleted, wait=False) as config:
        await network.restore()
        assert (config.current.size, config.refused) == ((1, 1) if on_deleted == "keep" else (DEFAULT_SIZE, 0))


async def test_deleted_document_that_was_never_valid_does_not_prevent_a_start(
    kv: Client, network: Network, store: ConfigStore
) -> None:
    await store.publish({"size": 0})
    await kv.delete("c")
    assert await starts_with(network, base="common", on_deleted="keep") == (DEFAULT_SIZE, 0)


async def test_after_an_outage_a_fallback_is_found_although_its_base_is_read_last(
    kv: Client, network: Network, store: ConfigStore
) -> None:
    await kv.put("common", {"high": 300})
    await store.publish({"low": 200})
    await store.publish({"low": 400})
    network.is_cut = True
    network.fail_read("common")
    release = network.hold_read("common")
    async with pool_config(network, base="common", wait=False) as config:
        network.is_cut = False
        await config.wait_refused(timeout=SECONDS_MAX)
        release.set()
        await network.restore()
        assert config.current == Pool(low=200, high=300)


def write_cache(path: Path, kv: Client, documents: dict[str, object]) -> None:
    """Write a cache file as release 0.8.0 does."""
    stored = {kv.namespace.decode() + key: json.dumps(document) for key, document in documents.items()}
    keys = [[key, text, 0, 2] for key, text in stored.items()]
    path.write_text(json.dumps({"name": " + ".join(stored), "written_at": 0, "keys": keys}))


@pytest.mark.parametrize(
    ("key", "base", "expected"),
    [
        ("c", ["a", "b"], Pool(size=2, enabled=False)),
        ("c", ["b", "a"], Pool(size=1, enabled=False)),
        ("c", ["a", "new"], Pool(size=1, enabled=False)),
        ("c", [], Pool(enabled=False)),
        ("new", ["c"], Pool(enabled=False)),
        ("other", ["a", "b"], Pool()),
    ],
    ids=["same", "reordered", "replaced", "removed", "now a base", "another configuration"],
)
async def test_cache_keeps_the_layers_that_still_apply_after_the_bases_have_changed(
    kv: Client, network: Network, tmp_path: Path, key: str, base: list[str], expected: Pool
) -> None:
    write_cache(tmp_path / "cache", kv, {"a": {"size": 1}, "b": {"size": 2}, "c": {"enabled": False}})
    network.is_cut = True
    # Start twice, because the first start rewrites the cache file.
    for _ in range(2):
        async with pool_config(network, key, base=base, cache=tmp_path / "cache", wait=False) as config:
            assert config.current == expected


async def test_start_in_an_outage_needs_each_layer_in_the_cache(kv: Client, network: Network, tmp_path: Path) -> None:
    options = {"cache": tmp_path / "cache"}
    write_cache(tmp_path / "cache", kv, {"a": {}, "c": {"size": 1}})
    network.is_cut = True
    with pytest.raises(UnavailableError):
        await pool_config(network, base=["a", "new"], **options).open()
    async with pool_config(network, **options) as config:
        assert config.current.size == 1
