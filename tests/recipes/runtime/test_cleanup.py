"""How long a caller waits for cleanup, and what closing a client releases. In virtual time."""

from __future__ import annotations

import asyncio
import weakref
from contextlib import nullcontext
from unittest.mock import Mock

import pytest

from recipes._runtime.event_loops import forking
from recipes._runtime.event_loops.background_cleanup import BackgroundTasks
from recipes.client import core as core_module
from recipes.client.cancellation import closing, opening, past_deadline, wait_for_cleanup
from recipes.client.core import Core
from recipes.client.lease_clock import LeaseClock, now
from recipes.client.lease_reuse import SpareLeases
from recipes.client.multi_loop import CorePerLoop, MultiLoopClient
from recipes.client.transport.channel import Channel
from recipes.client.transport.keepalive import KeepaliveHub, LeaseKeeper
from recipes.client.transport.settings import ChannelConfig
from recipes.client.transport.watch import WatchHub
from tests.recipes.client.scripted import after, offline_client, script, scripted_channel
from tests.support.virtual_time import elapsed, in_virtual_time, settle

virtual = in_virtual_time()


@pytest.mark.parametrize(
    ("work_seconds", "is_late", "result", "waited"), [(1, False, "done", 1), (8, False, None, 5), (1, True, None, 0.3)]
)
@virtual
async def test_closing_waits_for_the_timeout_or_briefly_and_then_continues(work_seconds, is_late, result, waited):
    client = offline_client()
    with past_deadline(is_late), past_deadline(False):
        assert await closing(client, after(work_seconds, "done")()) == result
    assert (elapsed(), await wait_for_cleanup(client), elapsed()) == (waited, True, work_seconds)


@virtual
async def test_cancelled_closing_passes_the_cancellation_on_and_continues() -> None:
    client = offline_client()
    call = asyncio.create_task(closing(client, asyncio.sleep(3)))
    await asyncio.sleep(1)
    call.cancel()
    await asyncio.wait({call})
    assert (call.cancelled(), elapsed(), await wait_for_cleanup(client), elapsed()) == (True, 1.3, True, 3)


@virtual
async def test_wait_for_cleanup_gives_up_at_the_clients_timeout() -> None:
    client = offline_client()
    await closing(client, asyncio.sleep(60), seconds=1)
    assert (await wait_for_cleanup(client), elapsed()) == (False, 6)


@pytest.mark.parametrize("ending", ["succeeds", "fails", "is cancelled again"])
@virtual
async def test_cancelled_opening_is_undone_only_if_it_still_succeeds(ending: str) -> None:
    async def work() -> str:
        with pytest.raises(asyncio.CancelledError):
            await asyncio.Future()
        return await after(3, KeyError() if ending == "fails" else "resource")()

    client, undo = offline_client(), script(None)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(opening(client, work(), undo), 1)
    assert elapsed() == 1.3
    await (client._core.unfinished.close() if ending == "is cancelled again" else wait_for_cleanup(client))
    assert elapsed() == (2.3 if ending == "is cancelled again" else 4)
    assert [call.args for call in undo.call_args_list] == [("resource",)] * (ending == "succeeds")


@virtual
async def test_idle_background_task_is_not_waited_for_and_a_failure_is_logged(caplog) -> None:
    tasks = BackgroundTasks()
    idle = asyncio.create_task(asyncio.sleep(60))
    tasks.adopt(idle, idle=True)
    tasks.adopt(asyncio.create_task(after(0.5, KeyError("bug"))()))
    await tasks.close()
    assert (elapsed(), idle.cancelled(), len(tasks), caplog.text.count("failed: KeyError")) == (0.5, True, 0, 1)


def core_with_parts() -> tuple[Core, Mock]:
    """Return a core, and a record of the calls of its parts."""
    core, parts = offline_client()._core, Mock()
    # Unregister the core. Otherwise a later fork would call its mocks, and so would the leak check, on another thread.
    forking._registered.discard(weakref.ref(core))
    specs = {"channel": Channel, "watches": WatchHub, "_spare_leases": SpareLeases}
    for name, spec in (specs | {"_loop_keepalives": KeepaliveHub, "_thread_keepalives": KeepaliveHub}).items():
        setattr(core, name, Mock(spec=spec, open_on=None))
        parts.attach_mock(getattr(core, name), name.lstrip("_"))
    return core, parts


def called(parts: Mock) -> list[str]:
    return [name for name, _, _ in parts.mock_calls]


@pytest.mark.parametrize("hub_fails", [False, True])
@virtual
async def test_close_ends_the_leases_before_the_connection_even_after_a_failure(hub_fails: bool) -> None:
    core, parts = core_with_parts()
    core._thread_keepalives.close.side_effect = KeyError if hub_fails else None
    with pytest.raises(KeyError) if hub_fails else nullcontext():
        await core.close()
    order = ["spare_leases", "loop_keepalives", "thread_keepalives", "watches", "channel"]
    assert called(parts) == [f"{name}.close" for name in order]


@pytest.mark.parametrize("own_thread", [False, True])
@pytest.mark.parametrize("is_closed", [False, True], ids=["closing", "closed"])
@virtual
async def test_hub_that_a_late_grant_creates_is_closed_and_renews_nothing(own_thread, is_closed, monkeypatch) -> None:
    monkeypatch.setattr(core_module, "background_hub", KeepaliveHub)
    core, channel = offline_client()._core, scripted_channel()
    monkeypatch.setattr(core, "_keepalive_channel", lambda: channel)
    core.unfinished.adopt(asyncio.create_task(asyncio.sleep(0.5)))
    closed = asyncio.create_task(core.close())
    await (closed if is_closed else settle())
    hub = core.keepalives(own_thread=own_thread)
    await settle()
    hub.add(LeaseKeeper(7, LeaseClock(600, now()), Mock()))
    await closed
    await settle()
    assert (channel.close.await_count, channel.streams) == (1, [])


@pytest.mark.parametrize(("seconds", "waited"), [(1.1, 1.1), (2, 1.3)])
@virtual
async def test_cancelled_close_waits_briefly_and_completes_in_the_background(seconds: float, waited: float) -> None:
    core, _ = core_with_parts()
    core.watches.close = script(after(seconds, None))
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(core.close(), 1)
    assert (elapsed(), len(core_module._closing) > 0) == (waited, seconds > waited)
    await asyncio.sleep(1)
    core.channel.close.assert_awaited_once()


@virtual
async def test_settle_releases_only_what_is_kept_for_reuse() -> None:
    core, parts = core_with_parts()
    core.unfinished.adopt(asyncio.create_task(asyncio.sleep(60)))
    await core.settle()
    assert called(parts) == ["spare_leases.revoke", "watches.end_idle_stream", "channel.disconnect_if_idle"]
    assert elapsed() == 1


@virtual
async def test_abandoned_core_closes_only_what_runs_on_the_lease_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(core_module, "lease_loop", asyncio.get_running_loop)
    core, parts = core_with_parts()
    core.abandon()
    await settle()
    assert called(parts) == ["spare_leases.close", "thread_keepalives.close"]


def test_forked_core_forgets_its_parents_leases_and_cleanup_without_closing_them() -> None:
    core, parts = core_with_parts()
    core.problems = Mock()
    inherited = (core.verifier, core.unfinished)
    core.after_fork()
    core.resume_in_child(print)
    assert (core.keepalive_hubs(), core._spare_leases, called(parts)) == ([], None, ["channel.resume_in_child"])
    assert (core.verifier in inherited, core.unfinished in inherited) == (False, False)
    core.problems.after_fork.assert_called_once()


class Process:
    """The cores of a process whose configured endpoint can change. The cores only record calls."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.endpoint = "first:1"
        self.cores = CorePerLoop(lambda: ChannelConfig.parse(self.endpoint), blocking=False)
        monkeypatch.setattr(core_module, "Core", lambda config, *_, **__: Mock(spec=Core, config=config, open_on=None))

    async def current(self) -> Mock:
        return self.cores.current()


def test_settings_are_followed_until_the_first_use_and_afterwards_only_on_request(monkeypatch) -> None:
    process = Process(monkeypatch)
    unused = process.cores.current()
    assert process.cores.current() is unused
    process.endpoint = "second:1"
    used = process.cores.current()
    assert (str(used.config.endpoints[0]), unused.close_soon.called) == ("second:1", True)
    used.open_on = object()
    process.cores.current()
    used.open_on = None
    process.endpoint = "third:1"
    assert process.cores.current() is used
    assert str(asyncio.run(process.current()).config.endpoints[0]) == "second:1"
    process.cores.reconfigure()
    process.endpoint = "fourth:1"
    assert (str(process.cores.current().config.endpoints[0]), used.close_soon.called) == ("fourth:1", True)


def test_first_loop_takes_over_the_core_without_a_loop_and_a_closed_loops_core_is_abandoned(monkeypatch) -> None:
    process = Process(monkeypatch)
    early = process.cores.current()
    with asyncio.Runner() as runner:
        assert runner.run(process.current()) is early
        assert process.cores.current() is not early
        early.abandon.assert_not_called()
    assert asyncio.run(process.current()) is not early
    early.abandon.assert_called_once()


@virtual
async def test_core_is_replaced_after_a_close_or_a_fork_but_a_pinned_one_stays_open(monkeypatch) -> None:
    cores = Process(monkeypatch).cores
    client = MultiLoopClient(cores, "a/").namespaced("b/")
    closed = cores.current()
    await client.close()
    pinned = cores.pinned = cores.current()
    await client.close()
    assert (closed.close.called, pinned.close.called, cores.current(), client.namespace) == (1, 0, pinned, b"a/b/")
    cores.after_fork()
    assert (cores.pinned, cores.current() is pinned) == (None, False)
