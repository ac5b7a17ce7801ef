"""The stored claims and history of a cron job, and a worker that records its calls."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

from recipes.jobs.cron.schedule import time_text
from recipes.jobs.cron.workers import Worker

DUE = datetime(2026, 1, 20, 3, tzinfo=UTC)
LATEST = "fires.last/report"


def day(offset):
    return time_text(DUE + timedelta(days=offset))


def record(offset):
    return f"fires/report/{day(offset)}"


def claim(offset):
    return f"fires.claims/report/{day(offset)}"


class RecordingWorker(Worker):
    """Records what it is asked to do. Without a free slot, ``gets_slot`` says whether its wait for one succeeds."""

    def __init__(self, overlap=None, *, has_slot=True, gets_slot=False):
        super().__init__(overlap)
        self.has_slot = has_slot
        self.gets_slot = gets_slot
        self.calls = []

    def stepped_in(self):
        self.calls.append("stepped in")

    def try_reserve_slot(self, suspicion):
        self.calls.append(suspicion)
        return self.has_slot

    async def wait_for_slot(self, seconds, closed, suspicion):
        self.calls.append(f"waited {seconds:g} s")
        self.has_slot = self.gets_slot
        return self.gets_slot

    def cancel_reservation(self):
        self.calls.append("cancelled")


async def store(kv, values):
    for key, value in values.items():
        await kv.put(key, value)


async def history(kv):
    return {item.key: item.text for item in await kv.range("fires/report/", prefix=True)}
