"""Waits for changes to a cron job's keys without polling."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from recipes._base.loggers import get_logger
from recipes.client.types import WatchEvent
from recipes.client.watcher import Watcher
from recipes.errors import ClientError, CompactedError

logger = get_logger("recipes.cron")

RECHECK_SECONDS = 2.0
"""The delay before a failed read or watch is repeated."""


async def wait_for_change(events: Watcher, matters: Callable[[WatchEvent], bool] = lambda _: True) -> None:
    """Wait for an event that matters, and close the watch. A failed watch also returns: the next read reports why."""
    try:
        while not matters(await events.next()):
            pass
    except (CompactedError, StopAsyncIteration) as error:
        logger.debug("a watch of a cron job ended: %r", error)
    except ClientError as error:
        logger.debug("a watch of a cron job failed: %r", error)
        await asyncio.sleep(RECHECK_SECONDS)
    finally:
        events.close()
