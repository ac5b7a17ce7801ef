"""Work that an outbox or an inbox does in each process that uses it, whether or not the service was started there."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

from recipes._core.loop_monitor import LoopMonitor
from recipes._runtime.callables import run_in_background
from recipes._runtime.event_loops.background import background_loop
from recipes._runtime.event_loops.cross_thread import post_unless_closed
from recipes._runtime.event_loops.forking import keep, register_after_fork
from recipes._runtime.event_loops.loop_bypass import running_loop
from recipes.integrations._outbox.tables import Database
from recipes.service.runtime import Runtime


class BackgroundWork:
    """A resource of a service, which also starts at its first use.

    It runs on the service's event loop. Without one, an async driver's work runs on the caller's loop, to which its
    connections belong, and any other on the background loop.

    Args:
        work: Runs until it is cancelled. Its argument is set by each :meth:`notify`.
    """

    def __init__(
        self, runtime: Runtime, database: Database, work: Callable[[asyncio.Event], Coroutine[Any, Any, None]]
    ) -> None:
        self._runtime = runtime
        self._database = database
        self._work = work
        self._running: dict[asyncio.AbstractEventLoop, tuple[asyncio.Task[None], asyncio.Event]] = {}
        self._loops = LoopMonitor(runtime.connection.client, database.label)
        runtime.add_resource(self)
        register_after_fork(self)

    def after_fork(self) -> None:
        """Forget the tasks in a forked child, because they run only in the parent."""
        keep(self._running)
        self._running = {}

    def notify(self) -> None:
        """Wake the background task, and start it first if necessary. This never waits, and is safe on any thread."""
        loop = self._runtime.connection.service_loop
        if loop is None:
            loop = background_loop() if self._database.spawn is None else running_loop()
        if loop is not None:
            post_unless_closed(loop, lambda: self._start().set())

    def _start(self) -> asyncio.Event:
        loop = asyncio.get_running_loop()
        if loop not in self._running:
            notified = asyncio.Event()
            job = "maintains an outbox or inbox table"
            task = run_in_background(self._loops.start(self._work(notified), job, name="recipes-outbox"))
            self._running[loop] = task, notified
            task.add_done_callback(lambda _: self._running.pop(loop, None))
        return self._running[loop][1]

    async def open(self) -> None:
        """Move the work to the service's loop."""
        await self._cancel()
        self._start()

    async def close(self) -> None:
        """Stop the work, and close its connections. The relay has already stopped, so that includes the relay's."""
        await self._cancel()
        await self._database.disconnect()

    async def _cancel(self) -> None:
        self._loops.close()
        for loop, (task, _) in self._running.copy().items():
            if loop is asyncio.get_running_loop():
                task.cancel()
                await asyncio.wait({task})
            else:
                post_unless_closed(loop, task.cancel)
