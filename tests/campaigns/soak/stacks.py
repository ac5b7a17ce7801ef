"""What the tasks and threads of a process wait for, written to its log when it gets SIGUSR2."""

from __future__ import annotations

import asyncio
import faulthandler
import inspect
import signal
import sys
from collections.abc import Iterator
from typing import Any


def awaited(coroutine: Any) -> Iterator[str]:
    """Yield where a coroutine stands, and each one that it waits for, outermost first.

    >>> async def inner(): await asyncio.sleep(0)
    >>> async def outer(): await inner()
    >>> begun = outer()
    >>> _ = begun.send(None)
    >>> [place.partition(" ")[0] for place in awaited(begun)]
    ['outer', 'inner', 'sleep', '__sleep0']
    >>> begun.close()
    """
    while coroutine is not None:
        for kind in ("cr", "gi", "ag"):
            frame = getattr(coroutine, f"{kind}_frame", None)
            if frame is not None:
                yield f"{coroutine.__name__} {frame.f_code.co_filename}:{frame.f_lineno}"
                following = getattr(coroutine, f"{kind}_yieldfrom" if kind == "gi" else f"{kind}_await")
                break
        else:
            if not inspect.isawaitable(coroutine):
                yield repr(coroutine)
            return
        coroutine = following


def write(loop: asyncio.AbstractEventLoop) -> None:
    """Write what all tasks of a loop wait for to standard error."""
    for task in asyncio.all_tasks(loop):
        places = "\n    ".join(awaited(task.get_coro()))
        sys.stderr.write(f"task {task.get_name()}\n    {places}\n")
    sys.stderr.flush()


def write_on_signal(loop: asyncio.AbstractEventLoop) -> None:
    """Have SIGUSR2 write the stacks of all threads, and what the tasks of ``loop`` wait for."""
    faulthandler.register(signal.SIGUSR2, all_threads=True, chain=True)
    loop.add_signal_handler(signal.SIGUSR2, write, loop)
