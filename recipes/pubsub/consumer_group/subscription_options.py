"""The options of a service's subscription."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta

from recipes.pubsub.consumer_group.dead_letters import DeadLetter

SETTLE_SECONDS = 0.2
"""How long a group waits for further members before it assigns its shards."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SubscriptionOptions:
    """The arguments of ``Service.subscribe`` for a consumer group. Each is validated by the class that uses it.

    ``replay`` is the object ``DEFAULT_REPLAY`` if the caller did not pass it. Only the test harness sets ``settle``.
    """

    group: str
    match: str | None
    batch: int | None
    concurrency: int
    pool: str
    replay: bool
    timeout: float | timedelta | None
    max_tries: int | None
    retry_delay: float | timedelta
    retry_on: type[Exception] | tuple[type[Exception], ...] | None
    keep: float | timedelta | None
    on_dead_letter: Callable[[DeadLetter], object] | None
    settle: float = SETTLE_SECONDS
