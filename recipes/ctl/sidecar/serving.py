"""Helpers for ``template`` and ``dns``: optional dependencies, waiting for the cluster, and signal handling."""

from __future__ import annotations

import asyncio
import logging
import signal
import sys
import threading
from collections.abc import Awaitable, Callable, Coroutine
from importlib.util import find_spec
from typing import TypeVar

from kvserver.system.processes import on_stop_signals
from recipes._runtime.loggers import get_logger
from recipes.client.retry import Retry
from recipes.ctl.core.exit_codes import EXIT_ERROR, CommandError

logger = get_logger(__name__)

T = TypeVar("T")


def require(module: str, package: str, extra: str) -> None:
    """Raise a :class:`CommandError` with installation instructions if a module is missing."""
    if find_spec(module) is None:
        raise CommandError(
            EXIT_ERROR, f"this command needs the package {package}: pip install {package}, or the extra [{extra}]"
        )


async def when_reachable(work: Callable[[], Awaitable[T]]) -> T:
    """Return the result of ``work()``, retrying while the cluster is unreachable."""
    return await Retry(logger, "waiting for the cluster", level=logging.WARNING).call(work)


def on_hangup(callback: Callable[[], object]) -> None:
    """Register a SIGHUP handler on the event loop, if this thread can receive signals."""
    if sys.platform != "win32" and threading.current_thread() is threading.main_thread():
        asyncio.get_running_loop().add_signal_handler(signal.SIGHUP, callback)


async def until_stopped(work: Coroutine[None, None, T]) -> T | None:
    """Return the result of ``work``, or None if SIGINT, SIGTERM or SIGQUIT cancelled it."""
    task = asyncio.create_task(work)
    if threading.current_thread() is threading.main_thread():
        on_stop_signals(lambda _: task.cancel(), sigquit=True)
    await asyncio.wait({task})
    return None if task.cancelled() else task.result()
