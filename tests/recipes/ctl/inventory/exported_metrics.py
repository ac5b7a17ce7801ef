"""Reads the metrics that ``kvctl`` exports for a namespace."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest_asyncio
from prometheus_client import CollectorRegistry, generate_latest

from recipes import Client
from recipes.ctl.inventory.alerts.recipe_alerts import recipe_alerts
from recipes.ctl.inventory.live.live_catalog import LiveCatalog
from recipes.ctl.inventory.live.metrics import RecipeCollector
from tests.support.waiting import eventually

SECONDS = 60
HOUR = 3600


class Exported:
    """The metrics of a survey, as they will be in an hour."""

    def __init__(self, survey: LiveCatalog) -> None:
        self.survey = survey
        self.registry = CollectorRegistry()
        self.registry.register(RecipeCollector(survey, lambda: time.time() + HOUR))

    def values(self, metric: str, **labels: str) -> list[float]:
        samples = (sample for family in self.registry.collect() for sample in family.samples)
        return [
            one.value for one in samples if one.name == f"recipes_{metric}" and labels.items() <= one.labels.items()
        ]

    async def reach(self, metric: str, *values: float, **labels: str) -> None:
        try:
            await eventually(lambda: self.values(metric, **labels) == list(values))
        except AssertionError as error:
            error.add_note(generate_latest(self.registry).decode())
            raise

    def concerns(self) -> list[str]:
        return [one.what for one in recipe_alerts(self.survey, "", time.time())]


@asynccontextmanager
async def exporting(endpoint: str, namespace: str) -> AsyncIterator[Exported]:
    async with Client(endpoint, timeout=SECONDS) as client, asyncio.TaskGroup() as tasks:
        survey = LiveCatalog(client, prefix=namespace.encode())
        following = tasks.create_task(survey.run())
        await survey.tried.wait()
        yield Exported(survey)
        following.cancel()


@pytest_asyncio.fixture
async def exported(endpoint: str, namespace: str) -> AsyncIterator[Exported]:
    async with exporting(endpoint, namespace) as made:
        yield made
