"""A fleet whose instances register, discover each other and read settings."""

from __future__ import annotations

import time
from pathlib import Path

from recipes.service.internals import recipe_uses
from recipes.service.recipe_use import RecipeUse
from tests.bench.fleet.registered_instances import DEPENDENCY, SERVICE_PREFIX, SETTINGS_KEY, Instance
from tests.bench.fleet.scenario import POLL_SECONDS, PROCESSES, Scenario, wait_for_each
from tests.bench.fleet.servers import Cluster


class RegisteredScenario(Scenario):
    """The instances are spread over a number of ``services``, and each watches all those of its own."""

    program = Path(__file__).with_name("registered_instances.py")

    def __init__(self, cluster: Cluster, size: int, library: Path | None, ttl: int, services: int) -> None:
        self._services = services
        super().__init__(cluster, size, library, ttl)

    def _uses(self) -> list[RecipeUse]:
        names = [f"{SERVICE_PREFIX}{number}" for number in range(self._services)]
        instances = [Instance(name, self._cluster.endpoints, self._ttl, port=1) for name in names]
        return [use for instance in instances for use in recipe_uses(instance.service)]

    def _declare(self) -> None:
        sizes = enumerate(self._fleet.sizes)
        self._fleet.command({number: f"declare {size} {self._services}" for number, size in sizes})

    def _wait_for_instances(self, wanted: int) -> None:
        def has_records(prefix: str) -> bool:
            return self._poll(prefix, prefix=True).count >= wanted

        wait_for_each([f"services/{SERVICE_PREFIX}"], has_records, f"has fewer than {wanted} records", POLL_SECONDS)

    def _wait_until_working(self, probe: str) -> float:
        """Wait until every instance is registered, and has seen a new setting and a changed record."""
        self._client.put(SETTINGS_KEY, {"probe": probe})
        self._client.put(f"services/{DEPENDENCY}/1", {"address": "127.0.0.1:1", "version": probe})
        self._fleet.command(dict.fromkeys(range(PROCESSES), f"expect {probe}"))
        self._wait_for_instances(self._size)
        return time.monotonic()
