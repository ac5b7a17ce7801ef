"""Tells the user when a task's backlog waits only for the default limit of one job at a time."""

from __future__ import annotations

import time
from typing import Any

from recipes._core.handlers.dispatcher import Lane
from recipes._runtime.loggers import for_recipe, get_logger
from recipes.client.lease_clock import now

logger = for_recipe(get_logger(__name__), "jobs")

WINDOW_SECONDS = 5.0
"""How long the backlog has to last."""

BUSY_SHARE_MIN = 0.8
"""The share of that time which the task's slots spend in its function. Below it, they wait for the cluster."""

CPU_SHARE_MAX = 0.5
"""The share of a core that the process uses. Above it, more threads gain little."""


class BacklogAdvice:
    """Observes one task's lane after each claim, and warns at most once."""

    def __init__(self, task: str) -> None:
        self._task = task
        self._since: tuple[float, float, float] | None = None
        self._has_warned = False

    def __call__(self, lane: Lane[Any]) -> None:
        if self._has_warned or not lane.backlog or not lane.process_has_room:
            self._since = None
            return
        sample = now(), lane.policy.busy_seconds, time.process_time()
        self._since = self._since or sample
        seconds, busy, cpu = (later - earlier for later, earlier in zip(sample, self._since, strict=True))
        if seconds < WINDOW_SECONDS:
            return
        self._since = sample
        if busy >= BUSY_SHARE_MIN * lane.concurrency * seconds and cpu <= CPU_SHARE_MAX * seconds:
            self._has_warned = True
            logger.warning(
                "task %r has a backlog although this process is mostly idle, because it runs %d at a time: raise "
                "Service(task_concurrency=) or kvctl serve --task-concurrency, or give the task its own concurrency=",
                self._task,
                lane.concurrency,
                extra={"queue": self._task},
            )
