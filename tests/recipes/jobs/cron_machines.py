"""Two processes that run a nightly cron job on a manual clock, and what they record."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
import pytest_asyncio

from recipes import Client, Cron, Fire
from recipes.ctl.inventory.cron.cron_jobs import runs
from recipes.jobs.cron import cron as cron_module

SECONDS = 30
NIGHTLY = "0 3 * * *"


class Clock:
    """The time of the servers, set by hand."""

    is_synchronized = True
    awaits_servers = False

    def __init__(self) -> None:
        self.now = datetime(2026, 1, 1, 2, 59, 59, tzinfo=UTC)

    async def time(self) -> float:
        return self.now.timestamp()

    def estimate(self) -> float:
        return self.now.timestamp()

    def expire(self) -> None:
        """It has no samples."""


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    monkeypatch.setattr(cron_module, "clock_of", lambda client: clock)
    # The job polls the test's clock at this interval.
    monkeypatch.setattr(cron_module, "SLEEP_SECONDS_MAX", 0.01)
    return clock


class Machines:
    """Two processes that run one job every night; the test says how each run ends."""

    def __init__(self, kv: Client, clock: Clock) -> None:
        self._kv = kv
        self.clock = clock
        self.begun: asyncio.Queue[tuple[Fire, asyncio.Future[None]]] = asyncio.Queue()
        self._running: dict[Cron, asyncio.Task[None]] = {}

    def start(self, *, retry: bool = False, ttl: int = 20, **options: Any) -> None:
        for _ in range(2):
            cron = Cron(self._kv, "report", "0 3 * * *", retry=retry, ttl=ttl)
            self._running[cron] = asyncio.create_task(cron.run(self._handle, drain=0, **options))

    async def _handle(self, fire: Fire) -> None:
        end = asyncio.get_running_loop().create_future()
        self.begun.put_nowait((fire, end))
        await end

    async def begins(self, day: int, tries: int = 1) -> asyncio.Future[None]:
        fire, end = await asyncio.wait_for(self.begun.get(), SECONDS)
        assert (fire.time.day, fire.tries) == (day, tries)
        return end

    async def nothing_begins(self) -> None:
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(self.begun.get(), 0.1)

    async def show(self, *states: str) -> None:
        async with asyncio.timeout(SECONDS), self._kv.watch("fires", prefix=True) as events:
            while tuple(run.state for run in reversed(await runs(self._kv, "report"))) != states:
                await events.next()

    async def stop(self) -> None:
        while self._running:
            cron, task = self._running.popitem()
            cron.stop()
            await task


@pytest_asyncio.fixture
async def machines(kv: Client, clock: Clock, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Machines]:
    # The tests set the clock by hand, so the job has to poll it often.
    monkeypatch.setattr(cron_module, "SLEEP_SECONDS_MAX", 0.02)
    clock.now = datetime(2026, 1, 1, 3, 0, 1, tzinfo=UTC)
    made = Machines(kv, clock)
    yield made
    await made.stop()


def day(number: int, hour: int = 3) -> datetime:
    return datetime(2026, 1, 1, hour, 0, 1, tzinfo=UTC) + timedelta(days=number - 1)


async def states(kv: Client) -> list[tuple[int, str]]:
    return [(datetime.fromisoformat(run.time).day, run.state) for run in reversed(await runs(kv, "report"))]


def cron_messages(caplog: pytest.LogCaptureFixture) -> list[str]:
    """Return what cron has logged. The in-process server logs too, if the machine is overloaded."""
    return [record.getMessage() for record in caplog.records if record.name.startswith("recipes.jobs.cron")]


async def no_keys(kv: Client, prefix: str) -> bool:
    return len(await kv.range(prefix, prefix=True)) == 0
