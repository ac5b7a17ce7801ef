"""Registers the processes that schedule a job, and deletes jobs that have none.

Keys: ``fires.workers/<job>/<process>``, leased, while a process is in ``Cron.run``. Scheduling does not depend on them.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import timedelta

from recipes._base.arguments import plain_name, unique_owner
from recipes._base.lifecycle import start_detached
from recipes._base.loggers import get_logger
from recipes._core.deletion import delete_unless_in_use
from recipes.client.client import Client
from recipes.client.retry import Retry, is_transient
from recipes.client.session import Session
from recipes.client.txn import Delete
from recipes.errors import ClientError, LeaseNotFoundError
from recipes.jobs.cron.keys import CRON_WORKERS, LAST_RUN, OPEN_RUNS, RUN_CLAIMS, RUNS

logger = get_logger("recipes.cron.workers")


@asynccontextmanager
async def registered(client: Client, job: str, ttl: int) -> AsyncIterator[None]:
    """Register this process as a worker of a job for the duration of the body, in the background."""
    task = start_detached(_stay_registered(client, job, ttl), name="recipes-cron-worker")
    try:
        yield
    finally:
        task.cancel()
        await asyncio.wait({task})


async def _stay_registered(client: Client, job: str, ttl: int) -> None:
    key = f"{CRON_WORKERS}{job}/{unique_owner()}"
    retry = Retry(
        logger,
        f"job {job!r}",
        on=lambda error: is_transient(error) or isinstance(error, LeaseNotFoundError),
        extra={"cron_job": job},
    )

    async def register() -> None:
        async with Session(client, ttl=ttl) as session:
            await client.put(key, "", lease=session)
            retry.reset()
            await session.lost.wait()

    try:
        while True:
            await retry.call(register)
    except ClientError as error:  # roles granted by earlier releases lack this prefix
        logger.info("job %r: this process is not listed as a worker: %s", job, error, extra={"cron_job": job})
    except RuntimeError:
        if not client._core.channel.closed:
            raise


async def delete_job(client: Client, job: str, *, force: bool, timeout: float | timedelta | None = None) -> int:
    """Delete all keys of a job; see :meth:`recipes.jobs.cron.cron.Cron.delete`."""
    job = plain_name("job", job)
    claims, workers = f"{RUN_CLAIMS}{job}/", f"{CRON_WORKERS}{job}/"
    prefixes = (f"{RUNS}{job}/", f"{OPEN_RUNS}{job}/", claims, workers)
    deletes = [Delete(f"{LAST_RUN}{job}"), *(Delete(prefix, prefix=True) for prefix in prefixes)]
    return await delete_unless_in_use(
        client, f"job {job!r}", deletes, in_use=(claims, workers), force=force, timeout=timeout
    )
