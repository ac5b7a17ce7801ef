"""The internal API of a service: what ``kvctl`` and the test harness need, and applications do not."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

from recipes.service.core import ServiceCore
from recipes.service.recipe_use import RecipeUse
from recipes.service.runtime import Runtime


def runtime_of(service: ServiceCore) -> Runtime:
    """Return the service's declarations, connection and running state."""
    return service._runtime


def import_included(service: ServiceCore) -> None:
    """Import the modules of ``include``, which declare further handlers."""
    service._import_included()


def recipe_uses(service: ServiceCore) -> list[RecipeUse]:
    """Return everything that the service's declarations use in the cluster."""
    return service._recipe_uses()


@contextmanager
def under_test(service: ServiceCore, *, workers: bool) -> Iterator[None]:
    """Within the block, the service behaves as the only process, and does not wait before it retries a message."""
    had_workers = service._workers
    workload = service._workload
    deferral_seconds = service._deferral.limit_seconds
    group_overrides = service._group_overrides

    service._workers = workers
    service._workload = replace(workload, pools=None)  # no other process would run the rest
    service._deferral.limit_seconds = 0  # no newer release will come
    # With replay, a group also gets what the test published before the group first ran.
    service._group_overrides = {"retry_delay": 0, "replay": True}
    try:
        yield
    finally:
        service._workers = had_workers
        service._workload = workload
        service._deferral.limit_seconds = deferral_seconds
        service._group_overrides = group_overrides
