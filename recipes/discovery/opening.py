"""The first listing of a view that was created by a caller who cannot await it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

from recipes._runtime.event_loops.cross_thread import post_unless_closed, run_on_loop
from recipes._runtime.event_loops.loop_bypass import running_loop
from recipes._runtime.lifecycle import start_detached
from recipes.errors import ClientError


class Opening:
    """Runs ``open_view`` on a loop. It can be created on any thread.

    Attributes:
        error: Why the cluster has rejected the listing, if it has.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, open_view: Callable[[], Coroutine[Any, Any, None]]) -> None:
        self.error: ClientError | None = None
        self._loop = loop
        self._open_view = open_view
        self._task: asyncio.Task[None] | None = None

    def start_soon(self) -> None:
        """Schedule the opening. On another thread's loop, it may have finished before this returns."""
        post_unless_closed(self._loop, self._start)

    def _start(self) -> asyncio.Task[None]:
        if self._task is None:
            self._task = start_detached(self._run(), name="recipes-discover")
        return self._task

    async def _run(self) -> None:
        try:
            await self._open_view()
        except ClientError as error:
            self.error = error

    async def wait(self) -> None:
        """Wait until the view is open or has failed, on any loop."""
        if running_loop() is self._loop:
            await asyncio.wait({self._start()})
        else:
            await run_on_loop(self.wait(), self._loop)

    async def cancel(self) -> None:
        """Stop opening the view. Call it on the view's loop."""
        self._start().cancel()
        await self.wait()
