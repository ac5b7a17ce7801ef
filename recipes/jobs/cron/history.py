"""Removes what a cron job has stored: its oldest records, or all of its keys."""

from __future__ import annotations

from datetime import timedelta

from recipes._core.deletion import delete_unless_in_use
from recipes._runtime.arguments import plain_name
from recipes.client.client import Client
from recipes.client.txn import Delete
from recipes.client.types import RangeResult
from recipes.jobs.cron.keys import CRON_WORKERS, LAST_RUN, OPEN_RUNS, RUN_CLAIMS, RUNS, SCHEDULES


def trim(oldest: RangeResult, count: int, *, before: str) -> list[Delete]:
    """Return the operations that delete up to ``count`` of the records in ``oldest``, all before the key ``before``."""
    surplus = [item for item in oldest[: max(0, count)] if item.key < before]
    if not surplus:
        return []
    return [Delete(surplus[0].raw_key, range_end=surplus[-1].raw_key + b"\0")]


async def delete_job(client: Client, job: str, *, force: bool, timeout: float | timedelta | None = None) -> int:
    """Delete all keys of a job; see :meth:`recipes.jobs.cron.cron.Cron.delete`."""
    job = plain_name("job", job)
    claims = f"{RUN_CLAIMS}{job}/"
    workers = f"{CRON_WORKERS}{job}/"
    prefixes = (f"{RUNS}{job}/", f"{OPEN_RUNS}{job}/", claims, workers)
    deletes = [Delete(f"{LAST_RUN}{job}"), *(Delete(prefix, prefix=True) for prefix in prefixes)]
    return await delete_unless_in_use(
        client,
        f"job {job!r}",
        deletes,
        in_use=(claims, workers),
        force=force,
        timeout=timeout,
        if_permitted=(f"{SCHEDULES}{job}/",),
    )
