"""A configuration's lifecycle, and changes that arrive while it starts, reloads or runs its callbacks."""

from __future__ import annotations

import asyncio
import random
from pathlib import Path

import pytest
from pydantic import field_validator

from kvserver.errors import Code
from recipes import (
    Client,
    ClientError,
    ConfigInvalidError,
    ConfigStore,
    DeadlineExceededError,
    HotConfig,
    UnavailableError,
)
from recipes._core.function_monitor import FAILURES
from recipes.client.lease_clock import now
from recipes.config.internals import hold_initial_callbacks, run_initial_callbacks
from recipes.testing import EmbeddedNode
from tests.recipes.config.event_loop import no_task_left, tasks_since
from tests.recipes.config.network import Network, problems_of
from tests.recipes.config.pool import CANARY, DEFAULT_SIZE, OTHERS, Pool, fork, in_use, pool_config, record_sizes
from tests.support.waiting import eventually, run_ready_tasks

pytestmark = [pytest.mark.asyncio, pytest.mark.one_server_suffices]

HISTORY = "c@history/"


async def begin_slow_reload(network: Network, store: ConfigStore) -> asyncio.Event:
    """Make a process search the history, and hold back that read until the returned event is set."""
    await store.stage({"size": 2}, labels=CANARY)
    await network.settle()
    # No schema is stored, so a publish would take this document for valid and end the rollout.
    await store._client.put(store.key, {"size": 0})
    search = network.hold_read(HISTORY)
    await store.abort()
    await network.settle()
    assert network.reads[-1] == HISTORY
    return search


async def test_change_during_a_reload_is_applied_after_it(network: Network, store: ConfigStore) -> None:
    async with pool_config(network) as config:
        search = await begin_slow_reload(network, store)
        version = await store.publish({"size": 3})
        await network.settle()
        search.set()
        await network.settle()
        assert (in_use(config), config.last_error) == ((3, version), None)


async def test_change_during_the_first_reload_is_applied_after_it(kv: Client, network: Network) -> None:
    await kv.put("c", {"size": 1})
    await kv.put("c", {"size": 0})
    search = network.hold_read(HISTORY)
    opening = asyncio.ensure_future(pool_config(network).open())
    await eventually(lambda: HISTORY in network.reads)
    version = (await kv.put("c", {"size": 3})).revision
    await network.settle()
    search.set()
    config = await opening
    await network.settle()
    await config.close()
    assert in_use(config) == (3, version)


async def test_slow_callback_gets_coalesced_changes_with_the_value_that_it_had(
    kv: Client, network: Network, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("recipes.config.reading.callbacks.CHANGES_MAX", 2)
    calls = []
    release = asyncio.Event()
    await kv.put("c", {"size": 1})
    async with pool_config(network) as config:

        @config.on_change("size")
        async def resize(old: int, new: int) -> None:
            calls.append((old, new))
            await release.wait()

        for size in range(2, 7):
            await kv.put("c", {"size": size})
            await network.settle()
            assert config.current.size == size
        release.set()
        await network.settle()
    assert calls == [(1, 2), (2, 3), (3, 6)]


async def test_unchanged_document_is_not_validated_again(kv: Client, network: Network, store: ConfigStore) -> None:
    validated = []

    class Recording(Pool):
        @field_validator("size")
        @classmethod
        def record(cls, size: int) -> int:
            validated.append(size)
            return size

    await kv.put("c", '{"size": 2}')
    async with pool_config(network, model=Recording, default=None) as config:
        before = config.current
        version = (await kv.put("c", '{"size": 2}')).revision
        await network.settle()
        assert (config.version, validated) == (version, [2])
        assert config.current is before


async def test_reload_discards_an_edit_of_the_current_settings(network: Network, store: ConfigStore) -> None:
    async with pool_config(network) as config:
        sizes = record_sizes(config)
        config.current.size = 9
        await store.stage({"size": 2}, labels=OTHERS)
        await network.settle()
        assert (config.current, sizes) == (Pool(), [])


async def test_resync_repeats_with_jitter_and_survives_a_failed_read(
    kv: Client, network: Network, store: ConfigStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    intervals = []
    elapsed = asyncio.Semaphore(0)
    sleep = asyncio.sleep

    async def sleep_until_released(seconds: float) -> None:
        if 100 < seconds < 2000:
            intervals.append(seconds)
            await elapsed.acquire()
        else:
            await sleep(seconds)

    monkeypatch.setattr(asyncio, "sleep", sleep_until_released)
    monkeypatch.setattr(random.Random, "random", lambda rng: 0.25)
    async with pool_config(network, base="common", resync=1000) as config:
        for key in ("common", "c@staged"):
            network.pause_watch(key)
        await kv.put("common", {"low": 1})
        await store.stage({"size": 2}, labels=CANARY)
        network.fail_read("common")
        for expected in (Pool(size=2), Pool(size=2, low=1)):
            elapsed.release()
            await network.settle()
            assert config.current == expected
    assert intervals == [750] * 3


# Tests of starting a configuration.


async def test_unopened_configuration_has_no_version_and_no_rejection(network: Network) -> None:
    config = pool_config(network)
    assert (config.version, config.is_staged) == (0, False)
    assert (config.refused, config.last_error, config.unknown_fields) == (0, None, {})
    await config.close()


@pytest.mark.parametrize("option", [{"on_deleted": "ignore"}, {"debounce_max": 0}, {"resync": 0}])
async def test_invalid_option_is_rejected(network: Network, option: dict[str, object]) -> None:
    with pytest.raises(ValueError, match=next(iter(option))):
        pool_config(network, **option)


@pytest.mark.parametrize(
    ("options", "waits"), [({}, True), ({"wait": False}, False), ({"wait": False, "default": None}, True)]
)
async def test_start_waits_for_a_slow_cluster_unless_it_may_use_the_default(
    kv: Client, network: Network, monkeypatch: pytest.MonkeyPatch, options: dict[str, object], waits: bool
) -> None:
    monkeypatch.setattr("recipes._core.mirror.prefix_mirror.CACHED_START_SECONDS", 0)
    await kv.put("c", {"size": 2})
    reads = [network.hold_read("c") for _ in range(3)]
    opening = asyncio.ensure_future(pool_config(network, **options).open())
    await network.settle()
    assert opening.done() is not waits
    for read in reads:
        read.set()
    config = await opening
    await network.restore()
    await config.close()
    assert config.current.size == 2


async def test_start_that_does_not_wait_prefers_the_cache_to_the_default(
    kv: Client, network: Network, tmp_path: Path
) -> None:
    await kv.put("c", {"size": 2})
    for is_cut in (False, True):
        network.is_cut = is_cut
        async with pool_config(network, wait=False, cache=tmp_path / "cache") as config:
            assert config.current.size == 2


async def test_start_in_an_outage_is_a_problem_of_each_layer_until_it_is_watched(network: Network) -> None:
    network.is_cut = True
    began = now()
    async with pool_config(network, base="common", wait=False) as config:
        assert network.problems == [("config_fallback", f"configuration {key}") for key in ("c", "common")]
        assert 0 <= config.stale_seconds <= now() - began
        await network.restore()
        await eventually(lambda: not network.problems)


async def test_start_on_an_empty_store_is_no_problem() -> None:
    with EmbeddedNode() as node:
        async with Client(node.endpoint) as kv, HotConfig(kv, "c", model=Pool, default=Pool()):
            assert problems_of(kv) == []


async def test_start_without_a_default_fails_in_an_outage(network: Network) -> None:
    network.is_cut = True
    with pytest.raises(UnavailableError):
        await pool_config(network, default=None).open()


async def test_start_fails_after_a_timeout_and_names_the_settings(network: Network) -> None:
    network.fail_read("c", DeadlineExceededError("no response"))
    with pytest.raises(DeadlineExceededError, match="The settings at c could not be read"):
        await pool_config(network).open()


@pytest.mark.parametrize("key", ["c", "c@staged", "common", "common@staged"])
async def test_denied_read_fails_the_start_despite_a_default_and_leaves_nothing_behind(
    network: Network, key: str
) -> None:
    config = pool_config(network, base="common")
    network.fail_read(key, ClientError(Code.PERMISSION_DENIED, "denied"))
    with no_task_left(), pytest.raises(ClientError, match="denied"):
        await config.open()
    assert not network.client._core.watches._subscriptions


async def test_start_that_is_cancelled_in_an_initial_callback_ends_its_reload(
    network: Network, store: ConfigStore
) -> None:
    config = pool_config(network)
    called = asyncio.Event()

    @config.on_change(initial=True)
    async def hang(old: Pool | None, new: Pool) -> None:
        called.set()
        await asyncio.Event().wait()

    with no_task_left():
        opening = asyncio.ensure_future(config.open())
        await called.wait()
        await begin_slow_reload(network, store)
        opening.cancel()
        with pytest.raises(asyncio.CancelledError):
            await opening


# Tests of closing and reopening a configuration.


async def test_close_ends_every_task_watch_and_problem(kv: Client, network: Network) -> None:
    with no_task_left():
        async with pool_config(network, base="common") as config:
            config.on_invalid(lambda error: 1 / 0)
            for _ in range(FAILURES):
                await kv.put("common", "{")
                await network.settle()
            assert len(network.problems) == 2
    assert network.problems == []
    assert not network.client._core.watches._subscriptions


async def test_change_that_arrives_just_before_close_is_not_applied(kv: Client, network: Network) -> None:
    async with pool_config(network) as config:
        network.pause_watch("c")
        await kv.put("c", {"size": 2})
        await network.mirror("c").resync()
    assert in_use(config) == (DEFAULT_SIZE, 0)


async def test_reopened_configuration_starts_like_a_new_one(kv: Client, network: Network, store: ConfigStore) -> None:
    config = pool_config(network)
    sizes = record_sizes(config)
    config.on_change(lambda old, new: 1 / 0)
    async with config:
        for document in ({"size": 2}, {"size": 0}):
            await store.publish(document)
            await network.settle()
    good = await store.publish({"size": 3})
    await store.publish({"size": -1})
    async with config:
        await network.settle()
        assert (in_use(config), config.refused, sizes) == ((3, good), 1, [2])
        assert [kind for kind, _ in network.problems] == ["config_rejected"]
        staged = await store.stage({"size": 5}, labels=CANARY)
        await network.settle()
        assert in_use(config) == (5, staged)


async def test_failed_reopening_leaves_nothing_of_the_earlier_run(kv: Client, network: Network) -> None:
    version = (await kv.put("c", {"size": 2, "sise": 3})).revision
    config = pool_config(network, default=None)
    async with config:
        await kv.delete("c")
        await network.settle()
    assert (config.version, config.refused, config.unknown_fields) == (version, 1, {"sise": "size"})
    with pytest.raises(ConfigInvalidError):
        await config.open()
    assert (config.version, config.refused, config.unknown_fields, config.last_error) == (0, 0, {}, None)


async def test_initial_callbacks_are_held_back_for_one_start_only(network: Network) -> None:
    config = pool_config(network)
    calls = []
    config.on_change("size", initial=True)(lambda old, new: calls.append(new))
    hold_initial_callbacks([config])
    async with config:
        assert calls == []
        await run_initial_callbacks([config])
    async with config:
        assert calls == [DEFAULT_SIZE] * 2


# Tests of configurations in a forked child.


@pytest.mark.parametrize("unfinished", ["reload", "read"])
async def test_forked_child_finishes_what_its_parent_had_begun(
    network: Network, store: ConfigStore, monkeypatch: pytest.MonkeyPatch, unfinished: str
) -> None:
    good = await store.publish({"size": 1})
    before = asyncio.all_tasks()
    async with pool_config(network) as config:
        sizes = record_sizes(config)
        if unfinished == "reload":
            await begin_slow_reload(network, store)
        else:
            await store.stage({"size": 2}, labels=CANARY)
            await network.settle()
            network.hold_read("c")
            await store.abort()
            await network.settle()
        parents = tasks_since(before)
        (resume,) = fork(config, network, monkeypatch)
        resume()
        await network.settle()
        assert (in_use(config), sizes) == ((1, good), [2, 1])
    assert tasks_since(before) == parents
    for task in parents:
        task.cancel()


async def test_close_in_a_forked_child_leaves_the_tasks_of_its_parent_alone(
    network: Network, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = asyncio.all_tasks()
    async with pool_config(network) as config:
        await run_ready_tasks()
        parents = tasks_since(before)
        fork(config, network, monkeypatch)
    assert all(task.cancel() for task in parents)


async def test_closed_configuration_does_not_resume_in_a_forked_child(
    network: Network, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with pool_config(network) as config:
        pass
    assert fork(config, network, monkeypatch) == []
