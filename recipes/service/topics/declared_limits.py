"""Keeps the limits that a running service declares in effect, even if it never publishes.

Other publishers learn them from the store, where a process of the previous deploy may overwrite them until it ends.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress

from kvserver.errors import Code
from recipes._base.lifecycle import start_detached
from recipes._base.loggers import get_logger
from recipes._core.problems import ProblemReporter
from recipes.client.client import Client
from recipes.client.event_loops.forking import keep, register_after_fork
from recipes.errors import ClientError
from recipes.pubsub.keys import TopicKeys
from recipes.pubsub.retention import Retention
from recipes.service.topics.registry import TopicDeclaration, TopicRegistry

logger = get_logger("recipes.topic.retention")

START_SECONDS = 2.0
"""How long a start waits until the limits are recorded."""

INTERVAL_SECONDS = 60.0
"""The time between two checks of a topic. A check that finds nothing to do writes nothing."""


class DeclaredLimits:
    """A resource of the service: records each named topic's limits at the start, and then applies them periodically."""

    def __init__(self, client: Client, topics: TopicRegistry) -> None:
        self._client = client
        self._topics = topics
        self._tasks: list[asyncio.Task[None]] = []
        register_after_fork(self)

    def after_fork(self) -> None:
        """Leave the checks to the parent."""
        keep(self._tasks)
        self._tasks = []

    async def open(self) -> None:
        """Start the checks, and wait briefly for the first."""
        checked = {topic: asyncio.Event() for topic in self._topics if topic.has_own_limits}
        self._tasks = [
            start_detached(self._run(topic, event), name=f"recipes-retention {topic.name}")
            for topic, event in checked.items()
        ]
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(START_SECONDS):
                    for event in checked.values():
                        await event.wait()
        except asyncio.CancelledError:
            await self.close()
            raise

    async def close(self) -> None:
        """Stop the checks."""
        tasks = self._tasks
        self._tasks = []
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)

    async def _run(self, topic: TopicDeclaration, checked: asyncio.Event) -> None:
        retention = Retention(self._client, TopicKeys(topic.name), topic.policy)
        problem = ProblemReporter(self._client, logger, "retention_denied", f"topic {topic.name!r}")
        try:
            while True:
                await _check(retention, problem, topic.name, trims=checked.is_set())
                checked.set()
                await asyncio.sleep(INTERVAL_SECONDS)
        finally:
            problem.discard()


async def _check(retention: Retention, problem: ProblemReporter, topic: str, *, trims: bool) -> None:
    state = None
    try:
        state = await retention.record()
        problem.clear()
        if trims:
            await retention.sweep(state)
    except ClientError as error:
        if state is None and error.code == Code.PERMISSION_DENIED:
            problem.report(
                "its limits cannot be recorded, so other publishers may delete what they keep",
                "run kvctl role grant-service again",
            )
        else:  # an outage, or a subscriber's role, which leaves the trimming to publishers
            logger.debug("topic %s: its limits are not applied: %s", topic, error)
