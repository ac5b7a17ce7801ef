"""Tasks that run beside a member for as long as it serves."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Coroutine

log = logging.getLogger("kvserver.duties")


def begin_duty(work: Coroutine[None, None, None], what: str) -> asyncio.Task[None]:
    """Return a task whose failure is logged at once: nobody awaits it before the member stops.

    Args:
        work: what it does.
        what: that in words, such as "makes backups".
    """

    def ended(task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()):
            log.error("this member no longer %s; restart it", what, exc_info=error)

    task = asyncio.create_task(work)
    task.add_done_callback(ended)
    return task
