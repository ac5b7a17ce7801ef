"""The discovery views of a service, which ``svc.discover`` can add before or after the start."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Hashable
from typing import TYPE_CHECKING

from recipes._runtime.event_loops.background import background_loop
from recipes._runtime.event_loops.cross_thread import run_blocking
from recipes._runtime.event_loops.loop_bypass import running_loop
from recipes._runtime.lazy_module import LazyModule
from recipes.errors import ClientError
from recipes.service.runtime import Runtime

if TYPE_CHECKING:
    from recipes.discovery import internals
    from recipes.discovery.discovery import Discovery
else:
    internals = LazyModule("recipes.discovery.internals")


class Views:
    """A resource of the service: its views are open while it runs."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._declared: list[Discovery] = []
        self._late: dict[Hashable, Discovery] = {}
        self._is_open = False

    def add(self, arguments: Hashable, create: Callable[[], Discovery]) -> Discovery:
        """Return a view. On a running service it is opened now, and later calls with equal arguments share it.

        A caller on an event loop cannot wait for the first listing, so its view is empty until then, and retries after
        a rejection. Any other caller gets that error.
        """
        if not self._is_open:
            self._declared.append(view := create())
            return view
        loop = self._loop()
        view = self._late.get(arguments) or create()
        if internals.is_closed(view):
            view = create()
        is_own = False
        if self._late.get(arguments) is not view:
            self._forget_closed()
            # Another thread may have added a view with these arguments in the meantime. If so, use that view.
            winner = self._late.setdefault(arguments, view)
            is_own = winner is view
            if is_own:
                internals.open_soon(view, loop)
            view = winner
        if running_loop() is None:
            try:
                run_blocking(internals.wait_until_open(view), loop)
            except ClientError:
                # Close the view that this call opened. The caller never gets the view, so the view would keep retrying
                # forever.
                if is_own:
                    run_blocking(view.close(), loop)
                raise
        return view

    def _loop(self) -> asyncio.AbstractEventLoop:
        if self._runtime.is_blocking:
            return background_loop()
        # A forked child has no service loop, so fall back to the caller's running loop.
        loop = self._runtime.connection.service_loop or running_loop()
        if loop is None:
            raise RuntimeError("discover() needs an event loop in a forked child: call it from async code")
        return loop

    def _forget_closed(self) -> None:
        for arguments, view in self._late.copy().items():
            if internals.is_closed(view):
                self._late.pop(arguments, None)

    async def open(self) -> None:
        """Open the views concurrently, since each may wait briefly for the cluster."""
        self._is_open = True
        try:
            async with asyncio.TaskGroup() as group:
                for view in self.all():
                    group.create_task(view.open())
        except BaseException as error:
            await self.close()
            raise (error.exceptions[0] if isinstance(error, ExceptionGroup) else error) from None

    async def close(self) -> None:
        """Close the views. The next start reopens them, except closed or rejected views added after the start."""
        self._is_open = False
        for view in self._late.copy().values():
            if internals.is_rejected(view):
                await view.close()
        self._forget_closed()
        for view in self.all():
            await view.close()

    def all(self) -> list[Discovery]:
        """Return the views that were added before and after the start."""
        return [*self._declared, *self._late.copy().values()]
