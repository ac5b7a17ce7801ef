"""An application that uses the five recipes with their defaults, and prints what happens until its input ends.

Each role is a service with its own connections. Otherwise a busy role would notice a fault for the idle ones.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import sys
import time
from collections.abc import Awaitable, Callable

from pydantic import BaseModel

from recipes import Leadership, Message, RecipeError, Service
from tests.campaigns.network.history import SETTINGS_KEY, WATCHED_SERVICE, Event

PAUSE_SECONDS = 0.2
HOLD_SECONDS = 0.02
TERM_SECONDS = 0.5


class Settings(BaseModel):
    number: int = 0


class Application:
    """One process. Its ``name`` is unique in the campaign, and ``namespace`` is that of its trial."""

    def __init__(self, name: str, namespace: str) -> None:
        self._name = name
        self._numbers = itertools.count()
        self._reader = Service("reader", namespace=namespace)
        # This service only reads from the store, whereas `_reader` also reports the version of its settings.
        self._caller = Service("caller", namespace=namespace)
        self._locker = Service("locker", namespace=namespace)
        self._publisher = Service("publisher", namespace=namespace)
        self._subscriber = Service("subscriber", namespace=namespace)
        self._candidate = Service("candidate", namespace=namespace)
        self._settings = self._reader.config(SETTINGS_KEY, Settings, default=Settings())
        self._instances = self._caller.discover(WATCHED_SERVICE)
        self._subscriber.subscribe("events")(self._receive)
        self._candidate.leader("role")(self._lead)

    def _record(self, kind: str, began: float | None = None, *, number: int = 0, text: str = "") -> None:
        ended = time.monotonic()
        print(Event(self._name, kind, began or ended, ended, number, text).encode(), flush=True)

    async def run(self) -> None:
        async with self._reader, self._caller, self._locker, self._publisher, self._subscriber, self._candidate:
            stop = asyncio.create_task(asyncio.to_thread(sys.stdin.read))
            await asyncio.gather(self._read(stop), self._repeat(self._lock, stop), self._repeat(self._publish, stop))

    async def _repeat(self, call: Callable[[float], Awaitable[None]], stop: asyncio.Task[str]) -> None:
        while not stop.done():
            began = time.monotonic()
            try:
                await call(began)
            except (RecipeError, TimeoutError) as error:
                self._record("error", began, text=f"{call.__name__}: {error!r}")
            await asyncio.sleep(PAUSE_SECONDS)

    async def _read(self, stop: asyncio.Task[str]) -> None:
        seen: dict[str, int] = {}
        while not stop.done():
            newest = max((int(instance.version) for instance in self._instances.instances), default=0)
            for kind, number in (("settings", self._settings.current.number), ("instances", newest)):
                if seen.get(kind) != number:
                    seen[kind] = number
                    self._record(kind, number=number)
            await asyncio.sleep(HOLD_SECONDS)

    async def _lock(self, began: float) -> None:
        async with self._locker.lock("shared") as held:
            acquired = time.monotonic()
            await asyncio.sleep(HOLD_SECONDS)
            if not held.lost.is_set():
                self._record("held", acquired, number=held.fencing_token)
        self._record("lock", began)

    async def _publish(self, began: float) -> None:
        text = f"{self._name}-{next(self._numbers)}"
        await self._publisher.publish("events", text)
        self._record("publish", began, text=text)

    async def _receive(self, message: Message) -> None:
        self._record("delivery", number=message.offset, text=message.text)

    async def _lead(self, leadership: Leadership) -> None:
        """Resign after a short term, so that the fault meets handovers."""
        began = time.monotonic()
        await asyncio.sleep(TERM_SECONDS)
        if not leadership.lost.is_set():
            self._record("term", began, number=leadership.fencing_token)
        await leadership.resign()


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(name)s %(message)s")
    asyncio.run(Application(*sys.argv[1:]).run())
