"""Keeps services from starting while a command imports an application only to inspect it.

A web module may call ``svc.start()`` when it is imported, and then read its settings and instances. During an
inspection, such a start only reads those. It runs no handler, callback or resource of the application, does not
register, and writes neither to the store nor to a cache file.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from recipes._runtime.event_loops.cross_thread import run_blocking
from recipes.errors import RecipeError

if TYPE_CHECKING:
    from recipes.service.connection import ServiceConnection


@dataclass(slots=True)
class Inspection:
    """The starts that were suppressed.

    Attributes:
        connect: Applies the command's connection settings to a service. With None, a start reads nothing.
        started: The event loop and the ``stop`` of each service that the application has started.
        errors: What would have failed their real starts.
    """

    connect: Callable[[ServiceConnection], None] | None
    started: list[tuple[asyncio.AbstractEventLoop, Callable[[], Coroutine[Any, Any, None]]]] = field(
        default_factory=list
    )
    errors: list[RecipeError] = field(default_factory=list)

    @contextmanager
    def collecting_errors(self) -> Iterator[None]:
        """Let the import continue after a failed read, so that the command can explain what is missing."""
        try:
            yield
        except RecipeError as error:
            self.errors.append(error)

    def stop_services(self) -> None:
        """Close what the starts have opened. Call it outside any event loop."""
        while self.started:
            loop, stop = self.started.pop()
            if loop.is_running():
                run_blocking(stop(), loop)
            elif not loop.is_closed():
                loop.run_until_complete(stop())


# This is a global and not a context variable, because the import may start a service on another thread.
_current: Inspection | None = None


def current_inspection() -> Inspection | None:
    """Return the inspection that is in progress in this process, if there is one."""
    return _current


@contextmanager
def inspecting(connect: Callable[[ServiceConnection], None] | None) -> Iterator[Inspection]:
    """Suppress the start of every service in this process during the block."""
    global _current
    inspection = _current = Inspection(connect)
    try:
        yield inspection
    finally:
        _current = None
        inspection.stop_services()
