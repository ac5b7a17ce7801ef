"""The life of a library loop and its thread, on loops of the test's own."""

from __future__ import annotations

import asyncio
import contextvars
import socket
import sys
import threading
from collections.abc import Iterator
from queue import SimpleQueue
from types import SimpleNamespace
from unittest import mock
from unittest.mock import Mock

import pytest

from recipes._runtime.event_loops import background, forking
from recipes._runtime.event_loops.cross_thread import RemoteCall, post_unless_closed, run_blocking
from recipes._runtime.event_loops.loop_shutdown import close_with_loop
from tests.recipes.client.scripted import script
from tests.support.platforms import needs_fork

SECONDS = 60


@pytest.fixture
def loop_thread() -> Iterator[background._LoopThread]:
    loop_thread = background._LoopThread("test-loop")
    loop = loop_thread.loop()
    _, thread = loop_thread.started
    yield loop_thread
    post_unless_closed(loop, loop.stop)
    thread.join(SECONDS)


def stop(loop_thread: background._LoopThread) -> None:
    loop_thread.stop()
    loop_thread.started[1].join(SECONDS)


def test_stop_cancels_the_tasks_and_their_successors_and_closes_what_is_bound(loop_thread) -> None:
    loop = loop_thread.loop()
    ended, tasks = [], []
    bound = Mock(open_on=loop, close=script(None))
    close_with_loop(bound)

    async def hold(successors: int) -> None:
        try:
            await asyncio.Future()
        finally:
            ended.append(successors)
            if successors:
                await start(successors - 1)

    async def start(successors: int) -> None:
        tasks.append(asyncio.create_task(hold(successors)))
        await asyncio.sleep(0)

    run_blocking(start(2), loop, SECONDS)
    assert loop_thread.started[1].daemon
    stop(loop_thread)
    loop_thread.stop()
    assert (ended, bound.close.call_count, loop.is_closed()) == ([2, 1, 0], 1, True)


def test_executor_runs_each_job_on_a_thread_that_ends_with_it_and_delays_the_exit(loop_thread) -> None:
    async def run_jobs() -> threading.Thread:
        with pytest.raises(ZeroDivisionError):
            await asyncio.to_thread(divmod, 1, 0)
        return await asyncio.to_thread(threading.current_thread)

    thread = run_blocking(run_jobs(), loop_thread.loop(), SECONDS)
    thread.join(SECONDS)
    assert (thread.name, thread.daemon, thread.is_alive()) == ("recipes-blocking", False, False)


@pytest.mark.parametrize("name", ["_leases", "_background"])
def test_library_threads_are_told_from_each_other_and_from_the_applications(loop_thread, name, monkeypatch) -> None:
    async def where() -> tuple[bool, bool]:
        return background.on_library_thread(), background.on_background_thread()

    with monkeypatch.context() as patch:
        patch.setattr(background, name, loop_thread)
        assert run_blocking(where(), loop_thread.loop(), SECONDS) == (True, name == "_background")
        assert asyncio.run(where()) == (False, False)


def test_posting_to_a_stopped_loop_is_ignored_but_a_signal_handlers_error_is_not(loop_thread, monkeypatch) -> None:
    posts = [lambda: background.post(print, ""), lambda: post_unless_closed(loop_thread.loop(), print)]
    with monkeypatch.context() as patch:
        patch.setattr(background, "_background", loop_thread)
        with monkeypatch.context() as interrupted:
            interrupted.setattr(loop_thread.loop(), "call_soon_threadsafe", Mock(side_effect=RuntimeError("signal")))
            for post in posts:
                with pytest.raises(RuntimeError, match="signal"):
                    post()
        stop(loop_thread)
        for post in posts:
            post()


def test_forked_child_gets_another_lock_and_keeps_the_parents_loop_from_being_collected(loop_thread, monkeypatch):
    monkeypatch.setattr(forking, "_kept", [])
    started, lock = loop_thread.started, loop_thread._lock
    loop_thread.forget()
    assert (loop_thread.started, loop_thread._lock is lock, forking._kept) == (None, False, [(started, set())])


@pytest.mark.asyncio
async def test_exit_hook_that_fails_is_logged_and_the_others_run(monkeypatch, caplog) -> None:
    hooks = [Mock(end=script(KeyError("bug"))), Mock(end=script(None))]
    monkeypatch.setattr(background, "_exit_hooks", hooks)
    await background._end_all()
    assert (hooks[1].end.await_count, caplog.text.count("cleanup at process exit failed")) == (1, 1)


@pytest.mark.parametrize("kind", ["forked", "spawned", "main"])
def test_only_a_child_process_installs_the_exit_hooks_of_its_pool_and_only_once(kind: str, monkeypatch) -> None:
    finalize, celery, stop_loops = Mock(), Mock(), Mock()
    monkeypatch.setattr("multiprocessing.util.Finalize", finalize)
    monkeypatch.setattr("multiprocessing.process.parent_process", lambda: object() if kind == "spawned" else None)
    monkeypatch.setitem(sys.modules, "celery.signals", celery)
    monkeypatch.setattr(background, "_origin", SimpleNamespace(is_parent=kind == "forked"))
    monkeypatch.setattr(background, "_child_hooks_installed", False)
    monkeypatch.setattr(background, "_stop", stop_loops)
    for _ in range(2):
        background._install_child_exit_hooks()
    assert [call.kwargs for call in finalize.call_args_list] == [{"exitpriority": 0}] * (kind != "main")
    for call in celery.worker_process_shutdown.connect.call_args_list:
        assert call.kwargs == {"weak": False}
        call.args[0](signal=None)
    assert stop_loops.call_count == (kind != "main")


@needs_fork
def test_disowned_transport_no_longer_refers_to_its_socket(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(forking, "_kept", [])
    inherited, peer = socket.socketpair()
    transport = Mock(get_extra_info=lambda name: inherited)
    with inherited, peer:
        forking.disown(None)
        forking.disown(transport)
        peer.setblocking(False)
        assert (peer.recv(1), inherited.get_inheritable(), forking._kept) == (b"", False, [transport])
    forking.disown(transport)
    forking.disown(Mock(get_extra_info=lambda name: None))


def test_remote_function_reports_its_result_or_error_once() -> None:
    ended = Mock()
    good, bad = RemoteCall(ended), RemoteCall(ended)
    good.execute(lambda: 7)
    bad.execute(lambda: 1 / 0)
    assert (good.result(), good.has_failed, bad.has_failed, bad.has_succeeded, ended.call_count) == (7, 0, 1, 0, 2)
    with pytest.raises(ZeroDivisionError):
        bad.result()


@pytest.mark.parametrize(("was_patched", "warnings"), [(False, 1), (True, 0)])
def test_only_a_gevent_patch_after_the_loops_start_is_warned_about(was_patched, warnings, monkeypatch, caplog) -> None:
    loop_thread = background._LoopThread("test-loop")
    with monkeypatch.context() as patch:
        patch.setattr(background, "is_gevent_patched", lambda: was_patched)
        loop_thread.warn_if_patched_since()
        loop_thread.loop()
        loop_thread.warn_if_patched_since()
        assert "gevent patched" not in caplog.text
        patch.setattr(background, "is_gevent_patched", lambda: True)
        for _ in range(2):
            loop_thread.warn_if_patched_since()
    stop(loop_thread)
    assert caplog.text.count("gevent patched this process") == warnings


@pytest.mark.parametrize("has_gevent", [False, True])
def test_function_posted_after_a_fork_runs_on_the_loop_but_under_gevent_only_from_a_greenlet(
    loop_thread, has_gevent: bool, monkeypatch
) -> None:
    gevent = Mock()
    ran_on: SimpleQueue[str] = SimpleQueue()
    with monkeypatch.context() as patch:
        patch.setattr(background, "_background", loop_thread)
        patch.setattr(background, "uses_gevent", lambda: has_gevent)
        patch.setitem(sys.modules, "gevent", gevent)
        background.post_after_fork(lambda: ran_on.put(threading.current_thread().name))
        assert gevent.spawn.call_count == has_gevent
        for call in gevent.spawn.call_args_list:
            call.args[0]()
    stop(loop_thread)
    assert (ran_on.get_nowait(), ran_on.empty()) == ("test-loop", True)


@pytest.mark.parametrize(("is_in_use", "responds"), [(False, True), (True, True), (False, False)])
def test_exit_runs_its_hooks_once_and_then_stops_the_lease_loop_last(
    loop_thread, is_in_use: bool, responds: bool, monkeypatch, caplog
) -> None:
    loops = Mock()
    loops.leases.started = loop_thread.started
    hook = Mock(end=script(None if responds else asyncio.Future))
    seconds = SECONDS if responds else 0.001
    replaced = {"_leases": loops.leases, "_background": loops.background, "_exit_hooks": [hook], "_exiting": False}
    with monkeypatch.context() as patch:
        for name, value in (replaced | {"STOP_SECONDS_MAX": seconds, "keys_in_use": lambda: is_in_use}).items():
            patch.setattr(background, name, value)
        for _ in range(2):
            contextvars.copy_context().run(background._stop)
        assert background.is_process_exiting()
        stop(loop_thread)
    seconds = background.STUCK_STOP_SECONDS if is_in_use else seconds
    assert loops.mock_calls == [mock.call.background.stop(seconds), mock.call.leases.stop()]
    assert ("did not respond at process exit" in caplog.text) is not responds
    assert hook.end.await_count == 1 or not responds


@pytest.mark.parametrize(
    ("caller", "outcome"),
    [
        ("blocking call", "cancelled"),
        ("daemon thread", "suspended"),
        ("later exit hook", "granted"),
        ("main thread", "granted"),
    ],
)
def test_exit_grants_no_lease_to_a_daemon_thread(loop_thread, caller: str, outcome: str, monkeypatch) -> None:
    async def grant() -> str:
        task = asyncio.create_task(background.stop_daemon_at_exit())
        await asyncio.sleep(0)
        if task.cancel():
            await asyncio.wait({task})
            return "suspended"
        return "cancelled" if task.cancelled() else "granted"

    loop, exit_context = loop_thread.loop(), contextvars.copy_context()
    with monkeypatch.context() as patch:
        patch.setattr(background, "_exiting", False)
        patch.setattr(background, "_leases", Mock(started=None))
        patch.setattr(background, "on_background_thread", lambda: caller == "blocking call")
        exit_context.run(background._stop)
        if caller == "main thread":
            assert asyncio.run(grant()) == outcome
        else:
            context = exit_context if caller == "later exit hook" else contextvars.Context()
            assert context.run(asyncio.run_coroutine_threadsafe, grant(), loop).result(SECONDS) == outcome


def test_later_exit_hook_that_waits_for_a_daemon_threads_lease_does_not_hang(loop_thread, monkeypatch) -> None:
    loop = loop_thread.loop()
    with monkeypatch.context() as patch:
        patch.setattr(background, "_exiting", True)
        patch.setattr(background, "DAEMON_DELAY_SECONDS", 0)
        asyncio.run_coroutine_threadsafe(background.stop_daemon_at_exit(), loop).result(SECONDS)


def test_application_code_runs_beside_the_background_loop_and_its_error_is_raised(loop_thread, monkeypatch) -> None:
    loop = loop_thread.loop()
    with monkeypatch.context() as patch:
        patch.setattr(background, "_background", loop_thread)
        assert (background.is_background_loop(loop), background.is_background_loop(None)) == (True, False)
        assert run_blocking(background.call_user_code(asyncio._get_running_loop), loop, SECONDS) is None
        with pytest.raises(ZeroDivisionError):
            run_blocking(background.call_user_code(divmod, 1, 0), loop, SECONDS)


def test_executor_of_a_gevent_loop_runs_its_jobs_on_a_thread_that_delays_the_exit() -> None:
    thread = background._NoIdleThreads(runs_greenlets=True).submit(threading.current_thread).result(SECONDS)
    thread.join(SECONDS)
    assert (thread.name, thread.daemon) == ("recipes-blocking", False)
