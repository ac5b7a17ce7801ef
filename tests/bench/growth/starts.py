"""The rows of starting handlers, in a service and in the test harness."""

from __future__ import annotations

import asyncio
from contextlib import ExitStack
from unittest.mock import patch

from recipes.testing.service_harness import ServiceHarness
from tests.bench.growth import pubsub
from tests.bench.growth.row import LINEAR, Operation, Row
from tests.bench.growth.trial import Trial

PREFIXES = (*pubsub.PREFIXES, "queues/")


async def start_subscription(trial: Trial, size: int) -> Operation:
    service = trial.service()
    service.topic("orders", shards=size)
    pubsub.Subscriptions().add(service, "orders")

    async def operation() -> None:
        await trial.enter(service)
        await asyncio.sleep(pubsub.REBALANCE_SECONDS)

    return operation


async def run_harness(trial: Trial, size: int) -> Operation:
    service, subscriptions = trial.service(), pubsub.Subscriptions()
    for number in range(size):
        subscriptions.add(service, f"topic-{number}")
    cleanup = ExitStack()
    # Keep the trial's virtual clock, which the harness would replace with the real one.
    with patch("recipes.testing.service_harness._REAL_MONOTONIC", asyncio.BaseEventLoop.time):
        harness = ServiceHarness(service, trial.endpoint, False, cleanup)
    # Restore the service's own settings, because those of the harness have no login.
    service._runtime.connection.override(None)
    await trial.enter(service)

    async def operation() -> None:
        with cleanup:
            await service.publish("topic-0", "x")
            await harness.arun_until_idle()
            await subscriptions.wait_for(1)

    return operation


ROWS = [
    Row("start a subscription", "shards", 3, start_subscription, LINEAR, repeats=1),
    Row(
        "run the test harness for one message",
        "handlers",
        4,
        run_harness,
        LINEAR,
        LINEAR,
        repeats=1,
        reason="The harness reads the state of every handler, although it starts only those that the test uses.",
    ),
]
