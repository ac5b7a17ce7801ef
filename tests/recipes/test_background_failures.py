"""An unexpected exception in a background task is logged immediately, once, and with its traceback."""

from __future__ import annotations

import asyncio
import gc
import logging

import pytest

import recipes
from kvserver.errors import Code
from recipes._core import rejected_watch
from recipes._core.leases import leased_key
from recipes._runtime.event_loops.background_cleanup import BackgroundTasks
from recipes._runtime.lifecycle import ClosedError, start_detached
from recipes.client.transport.channel import Channel
from recipes.config.reloader import Reloader
from recipes.discovery.registration import Registration
from recipes.errors import ClientError
from recipes.pubsub.consumer_group.shard import Shard
from tests.support.waiting import eventually

pytestmark = pytest.mark.asyncio


def logged_errors(caplog) -> list[str | None]:
    """Return the type of the exception in each warning's or error's traceback, or None if it has no traceback."""
    return [one.exc_info and one.exc_info[0].__name__ for one in caplog.records if one.levelno >= logging.WARNING]


async def fail_with(error: BaseException) -> None:
    raise error


async def bug(*_: object) -> None:
    raise KeyError("a bug")


async def test_failure_is_logged_while_the_owner_holds_the_task_and_not_again(caplog):
    task = start_detached(bug(), name="cleaner")
    await asyncio.wait({task})
    assert caplog.messages == ["unexpected error in the background task cleaner: KeyError('a bug')"]
    del task
    # The event loop drops its last reference to the task in this iteration.
    await asyncio.sleep(0)
    gc.collect()
    assert logged_errors(caplog) == ["KeyError"]


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (asyncio.CancelledError(), []),
        (StopAsyncIteration(), []),
        (ExceptionGroup("steps", [ClosedError()]), []),
        (ExceptionGroup("steps", [ClosedError(), KeyError()]), ["ExceptionGroup"]),
        (RuntimeError("dictionary changed size during iteration"), ["RuntimeError"]),
    ],
    ids=repr,
)
async def test_only_unexpected_errors_are_logged(caplog, error, expected):
    await asyncio.wait({start_detached(fail_with(error))})
    assert logged_errors(caplog) == expected


async def test_task_that_finds_its_client_closed_is_not_logged(node, caplog):
    async with recipes.Client(node.endpoint) as kv:
        pass
    with pytest.raises(RuntimeError, match="the client is closed"):
        await start_detached(kv.get("key"))
    assert logged_errors(caplog) == []


async def test_failure_that_reaches_the_caller_is_not_logged(node, caplog, monkeypatch):
    monkeypatch.setattr(Channel, "_connect", bug)
    with pytest.raises(KeyError):
        async with recipes.Client(node.endpoint) as kv:
            await kv.get("key")
    assert logged_errors(caplog) == []


async def test_failed_cleanup_is_logged_with_its_traceback(caplog):
    cleanup = BackgroundTasks()
    cleanup.adopt(start_detached(bug(), log_failure=False))
    await cleanup.wait()
    assert logged_errors(caplog) == ["KeyError"]


async def test_failed_reload_is_logged_and_the_next_change_applies(node, namespace, caplog, monkeypatch):
    async def reload(self):
        await (faults.pop() if faults else original)(self)

    faults = []
    original = Reloader._reload
    monkeypatch.setattr(Reloader, "_reload", reload)
    async with (
        recipes.Client(node.endpoint, namespace=namespace) as kv,
        recipes.HotConfig(kv, "settings", model=dict, default={}) as settings,
    ):
        faults.append(bug)
        await kv.put("settings", '{"size": 1}')
        await eventually(lambda: logged_errors(caplog))
        await kv.put("settings", '{"size": 2}')
        await eventually(lambda: settings.current == {"size": 2})
    assert logged_errors(caplog) == ["KeyError"]


@pytest.mark.parametrize(
    ("owner", "method", "create"),
    [
        (Registration, "_keep_registered", lambda kv: recipes.Registry(kv).register("web", "127.0.0.1:80", wait=False)),
        (Shard, "_read_revived", lambda kv: recipes.Topic(kv, "topic").consume("group", shards=1)),
    ],
    ids=["registration", "consumer group"],
)
async def test_failure_is_logged_while_the_recipe_is_open(node, namespace, caplog, monkeypatch, owner, method, create):
    monkeypatch.setattr(owner, method, bug)
    async with recipes.Client(node.endpoint, namespace=namespace) as kv, create(kv):
        await eventually(lambda: logged_errors(caplog))
    assert logged_errors(caplog) == ["KeyError"]


async def test_lock_holder_retries_a_denied_read_after_a_compaction(node, namespace, caplog, monkeypatch):
    async def confirm(self):
        if denials:
            raise denials.pop()
        return await original(self)

    denials = [ClientError(Code.PERMISSION_DENIED, "permission denied")]
    original = leased_key.LeasedKey.confirm
    monkeypatch.setattr(leased_key, "FOLLOW_AFTER_SECONDS", 3600)
    monkeypatch.setattr(rejected_watch, "RETRY_SECONDS", 0.01)
    async with recipes.Client(node.endpoint, namespace=namespace) as kv:
        lock = recipes.Lock(kv, "lock", ttl=600, on_lost="event")
        held = await lock.acquire()
        monkeypatch.setattr(leased_key.LeasedKey, "confirm", confirm)
        await kv.delete(held.key)
        await kv.put("other", "")
        await kv.compact((await kv.range("other")).revision)
        held._contender._watch(held.fencing_token)  # The watch starts only now, when the deletion has been compacted.
        await eventually(held.lost.is_set)
        await lock.release()
    assert not denials
    assert "unexpected error" not in caplog.text


async def test_consumer_group_reports_a_closed_client_once_and_not_as_a_denial(node, namespace, caplog):
    async with (
        recipes.Client(node.endpoint, namespace=namespace) as kv,
        recipes.Topic(kv, "topic").consume("group", shards=1) as group,
    ):
        await eventually(lambda: group._working)
        (shard,) = group._working
        first, _ = shard.settings.letters.revived_in(shard._span)
        await eventually(lambda: any(one.spec.key.endswith(first) for one in kv._core.watches._subscriptions))
        await kv.close()
    assert caplog.text.count("this member stopped") == 1
    assert "let its role" not in caplog.text
    assert "unexpected error" not in caplog.text
