"""Stores an overdue schedule, and lists the jobs that it has enqueued."""

from __future__ import annotations

import json
from datetime import UTC, datetime

from recipes import Client
from recipes.jobs.schedules.record import Definition, ScheduleRecord
from recipes.jobs.schedules.store import ScheduleStore

LEAP_DAY = "0 3 29 2 *"
"""Has one time in four years, so a test sees only the call that it has made due."""

LONG_AGO = datetime(2016, 2, 29, 3, tzinfo=UTC)


async def store_overdue(kv: Client, *users: int, zone: str = "UTC", note: str = "") -> None:
    store = ScheduleStore(kv, "sync")
    for user in users:
        record = ScheduleRecord(Definition(LEAP_DAY, zone, json.dumps({"user": user, "note": note})), LONG_AGO)
        await kv.txn(then=store.replacing(f"user-{user}", record, []))


async def queued(kv: Client) -> list[int]:
    return sorted(item.json()["user"] for item in await kv.range("queues/sync/ready/", prefix=True))
