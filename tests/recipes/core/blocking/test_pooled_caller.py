"""Finding the call that a pooled thread is running."""

from __future__ import annotations

import asyncio
import gc
from contextvars import Context
from types import SimpleNamespace

import pytest

from recipes._core.blocking import pooled_caller
from recipes._core.blocking.pooled_caller import PooledCall, call_of, current_frames


def test_every_frame_of_a_stack_is_created_while_the_garbage_collector_is_paused(monkeypatch):
    was_enabled = []

    class Frame:
        @property
        def f_back(self) -> Frame | None:
            was_enabled.append(gc.isenabled())
            return Frame() if len(was_enabled) < 3 else None

    with monkeypatch.context() as patch:
        patch.setattr(pooled_caller, "sys", SimpleNamespace(_current_frames=lambda: {1: Frame()}))
        current_frames()
    assert was_enabled == [False] * 3


class Worker:
    """Stands for one of AnyIO's threads that has not yet marked its call as finished."""

    __module__ = "anyio.worker"
    ident = 1
    queue = SimpleNamespace(unfinished_tasks=1)


def call_in(monkeypatch, variables: dict[str, object], declared=("context", "future")) -> PooledCall | None:
    """Return what ``call_of`` finds on a thread whose ``run`` method has these local variables."""
    code = SimpleNamespace(co_name="run", co_varnames=declared)
    frame = SimpleNamespace(f_code=code, f_globals={"__name__": Worker.__module__}, f_locals=variables)
    monkeypatch.setattr(pooled_caller, "current_frames", lambda ident: {ident: frame})
    return call_of(Worker())


@pytest.mark.asyncio
async def test_call_is_running_until_its_result_is_delivered(monkeypatch):
    context, future = Context(), asyncio.Future()
    future.add_done_callback(lambda _: None)
    assert call_in(monkeypatch, {"context": context, "future": future}) == PooledCall(context, is_abandoned=False)
    future.set_result(None)
    assert call_in(monkeypatch, {"context": context, "future": future}) is None


@pytest.mark.asyncio
async def test_cancelled_call_is_still_running_but_abandoned(monkeypatch):
    context, future = Context(), asyncio.Future()
    future.cancel()
    assert call_in(monkeypatch, {"context": context, "future": future}) == PooledCall(context, is_abandoned=True)


def test_thread_that_has_dropped_its_future_is_idle(monkeypatch):
    assert call_in(monkeypatch, {"context": Context()}) is None


def test_call_counts_as_abandoned_if_anyio_has_no_variable_for_its_future(monkeypatch):
    context = Context()
    assert call_in(monkeypatch, {"context": context}, declared=("context",)) == PooledCall(context, is_abandoned=True)
