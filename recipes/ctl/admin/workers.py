"""``workers``: lists the processes that run the handlers of services."""

from __future__ import annotations

import time
from dataclasses import asdict
from functools import cache

from recipes._core.quantities import length
from recipes.client.types import Json
from recipes.ctl.admin.namespaces import listed
from recipes.ctl.core.application import one_name, show
from recipes.ctl.core.invocation import Invocation
from recipes.ctl.inventory.reading.key_classifier import RecipeKind
from recipes.ctl.inventory.summaries import handler_counts
from recipes.ctl.inventory.workers import WorkerInfo, list_workers

COLUMNS = ("service", "host", "pid", "version", "library", "uptime", "pools", "state", "handlers")


def run(invocation: Invocation) -> None:
    """Print all workers with the numbers of their handlers, or one service's workers with the handlers' names."""
    service = one_name(invocation, "service")
    workers = listed(invocation, RecipeKind.WORKERS, lambda client: list_workers(client, service), service)
    now = time.time()
    # Cache the conversion, because many workers have the same few handlers.
    as_json = cache(asdict)
    records = []
    for worker in workers:
        record = _record(worker)
        uptime = max(0.0, now - worker.started.timestamp())
        if invocation.printer().name == "json":
            record["uptime_seconds"] = int(uptime)
            record["handlers"] = [as_json(handler) for handler in worker.handlers]
        else:
            record["version"] = worker.service_version or "-"
            record["library"] = worker.version
            record["uptime"] = length(uptime)
            if service is None:
                record["handlers"] = handler_counts(handler.kind for handler in worker.handlers)
            else:
                record["handlers"] = [handler.name for handler in worker.handlers]
        records.append(record)
    show(invocation, records, COLUMNS)


def _record(worker: WorkerInfo) -> dict[str, Json]:
    return {
        "service": worker.service,
        "id": worker.id,
        "host": worker.host,
        "pid": worker.pid,
        "version": worker.version,
        "service_version": worker.service_version,
        "started": worker.started.isoformat(),
        "pools": list(worker.pools),
        "concurrency": worker.concurrency,
        "state": worker.state,
    }
