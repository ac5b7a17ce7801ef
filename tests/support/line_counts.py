"""Counts the lines of Python that some code runs, as a measure of its cost that does not depend on the machine."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from types import FrameType
from typing import Any

ROOT = Path(__file__).parents[2]


@dataclass
class Count:
    """The number of lines so far."""

    total: int = 0


@contextmanager
def lines_run(folder: str, *, on_loop: asyncio.AbstractEventLoop | None = None) -> Iterator[Count]:
    """Count the lines that the body runs in a folder of the project, and those that another thread's loop runs."""
    prefix = str(ROOT / folder)
    count = Count()

    def trace(frame: FrameType, event: str, _argument: object) -> Any:
        count.total += event == "line"
        return trace if frame.f_code.co_filename.startswith(prefix) else None

    def install(function: Any) -> None:
        sys.settrace(function)
        if on_loop is not None:
            on_loop.call_soon_threadsafe(sys.settrace, function)

    earlier = sys.gettrace()
    install(trace)
    try:
        yield count
    finally:
        install(earlier)
