"""Reuse of the threads that run an application's blocking functions."""

from __future__ import annotations

import queue
import threading
from pathlib import Path
from unittest.mock import Mock

import pytest
from pydantic import BaseModel

from recipes import sync
from recipes._runtime.event_loops import thread_pool
from tests.support.waiting import until

SECONDS = 60


class Settings(BaseModel):
    size: int = 0


def test_only_the_spare_threads_outlive_the_idle_time(monkeypatch: pytest.MonkeyPatch) -> None:
    cleaned_up = set()
    monkeypatch.setattr(thread_pool, "IDLE_SECONDS", 0.001)
    monkeypatch.setattr(thread_pool, "close_connections", lambda: cleaned_up.add(threading.current_thread()))
    pool = thread_pool.ThreadPool("test", spare_threads=1)
    threads: queue.Queue[threading.Thread] = queue.Queue()

    def run_until(event: threading.Event) -> threading.Thread:
        pool.run(lambda: threads.put(threading.current_thread()) or event.wait(SECONDS))
        return threads.get(timeout=SECONDS)

    first_ends, second_ends = threading.Event(), threading.Event()
    spare, surplus = run_until(first_ends), run_until(second_ends)
    first_ends.set()
    until(lambda: spare in cleaned_up and pool._idle)
    second_ends.set()
    until(lambda: not surplus.is_alive())
    assert run_until(first_ends) is spare


def test_configuration_update_starts_no_thread(endpoint: str, namespace: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(thread_pool, "IDLE_SECONDS", SECONDS)
    svc = sync.Service("shop", endpoints=endpoint, namespace=namespace)
    settings = svc.config("config/shop", Settings, default=Settings())
    calls: queue.Queue[str] = queue.Queue()
    settings.on_change("size")(lambda old, new: calls.put(threading.current_thread().name))
    started = Mock(wraps=threading.Thread)
    with svc:
        for size in range(1, 6):
            svc.client.put("config/shop", {"size": size})
            assert calls.get(timeout=SECONDS) == "recipes-callbacks"
            until(lambda: thread_pool.callback_threads._idle)
            monkeypatch.setattr(threading, "Thread", started)
        monkeypatch.undo()
    started.assert_not_called()


def test_cache_file_is_written_without_a_new_thread(
    endpoint: str, namespace: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(thread_pool, "IDLE_SECONDS", SECONDS)
    cache = tmp_path / "shop.json"
    svc = sync.Service("shop", endpoints=endpoint, namespace=namespace)
    svc.config("config/shop", Settings, default=Settings(), cache=cache)
    started = Mock(wraps=threading.Thread)
    with svc:
        until(lambda: cache.exists() and thread_pool.callback_threads._idle)
        monkeypatch.setattr(threading, "Thread", started)
        svc.client.put("config/shop", {"size": 1})
        until(lambda: "size" in cache.read_text())
        monkeypatch.undo()
    started.assert_not_called()
