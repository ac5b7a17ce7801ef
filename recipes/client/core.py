"""What a client and its namespaced views share: the connection, the watches, the leases that are kept alive."""

from __future__ import annotations

import asyncio
import random
import warnings
from collections.abc import Callable, Sequence
from typing import NoReturn, Protocol

from recipes.client.background_cleanup import Unfinished
from recipes.client.channel import Channel
from recipes.client.forking import keep, notice_fork, tell_after_fork
from recipes.client.keepalive import KeepaliveHub, background_hub
from recipes.client.lease_reuse import SpareLeases
from recipes.client.rpc import Rpc
from recipes.client.settings import ChannelConfig
from recipes.client.watch import WatchHub

CANCELLED_SECONDS = 0.3
"""How long a cancelled call waits until everything is closed."""


class Core:
    """What a client and its namespaced views share."""

    def __init__(self, config: ChannelConfig, rng: random.Random) -> None:
        self.config = config
        self.rng = rng
        self.channel = Channel(config, rng=rng)
        self.rpc = Rpc(self.channel)
        self.watches = WatchHub(self.channel, rng=rng)
        self.unfinished = Unfinished()
        self._loop_keepalives: KeepaliveHub | None = None
        self._thread_keepalives: KeepaliveHub | None = None
        self._spare_leases: SpareLeases | None = None
        tell_after_fork(self)

    def after_fork(self) -> None:
        """Begin anew in a forked child; channel and watches do so themselves."""
        keep((self._loop_keepalives, self._thread_keepalives, self.unfinished))
        self.unfinished = Unfinished()
        self._loop_keepalives = self._thread_keepalives = self._spare_leases = None

    def resume_in_child(self, resume: Callable[[], None]) -> None:
        """Have ``resume()`` called on the client's new loop in a forked child; for use in ``after_fork()`` of views.

        For blocking code that is at once; else when the client, or a view of it, is first used on a loop.
        """
        self.channel.resume_in_child(resume)

    def wake(self) -> None:
        """Resume the views in a forked child, if a loop runs here; for views that are read."""
        self.channel.wake()

    def keepalives(self, *, own_thread: bool) -> KeepaliveHub:
        """Return who keeps leases alive: on the process's lease loop, or on the application's."""
        if own_thread:
            if self._thread_keepalives is None:
                self._thread_keepalives = background_hub(Channel(self.config))
            return self._thread_keepalives
        if self._loop_keepalives is None:
            self._loop_keepalives = KeepaliveHub(Channel(self.config))
        return self._loop_keepalives

    def spare_leases(self) -> SpareLeases:
        """Return the leases that are kept for the next locks."""
        if self._spare_leases is None:
            self._spare_leases = SpareLeases(self.keepalives(own_thread=True))
        return self._spare_leases

    async def close(self) -> None:
        """Close the connections and end the watches; sessions that are still open are left to expire.

        Takes a few seconds at most, also while the servers are away. A cancelled call closes too, and returns soon;
        what is not closed by then is closed in the background.
        """
        notice_fork()
        closing = asyncio.get_running_loop().create_task(self._close(), name="recipes-closing a client")
        _closing.add(closing)
        closing.add_done_callback(_closing.discard)
        try:
            await asyncio.wait({closing})
        except asyncio.CancelledError:
            await asyncio.wait({closing}, timeout=CANCELLED_SECONDS)
            raise
        closing.result()

    async def _close(self) -> None:
        """Close everything; if the loop ends meanwhile, each cancellation cuts one wait short."""
        if self._spare_leases is not None:
            self._spare_leases.close()
        hubs = [hub for hub in (self._loop_keepalives, self._thread_keepalives) if hub is not None]
        try:
            await asyncio.gather(self.unfinished.close(), *(hub.close() for hub in hubs))
        finally:
            try:
                await self.watches.close()
            finally:
                await self.channel.close()

    def __reduce__(self) -> NoReturn:
        raise TypeError(
            "a Client cannot be pickled or deep-copied, nor can a recipe that has one: make one in each process"
        )

    def __del__(self) -> None:
        # The collector may run on any thread, and long after the loop has ended.
        channel = getattr(self, "channel", None)
        loop = None if channel is None else channel.open_on
        if channel is None or loop is None:
            return
        names = ", ".join(map(str, self.config.endpoints))
        warnings.warn(
            f"unclosed Client({names!r}): use it as a context manager, or close() it",
            ResourceWarning,
            stacklevel=1,
            source=self,
        )
        hubs = [hub for hub in (self._loop_keepalives, self._thread_keepalives) if hub is not None]
        try:
            loop.call_soon_threadsafe(_close_soon, [*hubs, self.watches, channel])
        except RuntimeError:
            pass  # the loop is closed, and its sockets with it


class _Closable(Protocol):
    async def close(self) -> None: ...


_closing: set[asyncio.Task[None]] = set()


def _close_soon(things: Sequence[_Closable]) -> None:
    """Close what nobody refers to any more."""

    async def close() -> None:
        for thing in things:
            await thing.close()

    task = asyncio.get_running_loop().create_task(close())
    _closing.add(task)
    task.add_done_callback(_closing.discard)
