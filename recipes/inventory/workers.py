"""The worker processes of services, from the store or from a catalog."""

from __future__ import annotations

from recipes.client.client import Client
from recipes.inventory.access import if_permitted, scan_permitted
from recipes.inventory.catalog import Catalog, Resource
from recipes.inventory.key_classifier import RecipeKind
from recipes.service.keys import HANDLER_LISTS, PROCESSES
from recipes.service.worker_info import HandlerInfo, WorkerInfo, decode_workers, read_workers

__all__ = ["HandlerInfo", "WorkerInfo", "list_workers", "read_workers", "workers_in"]


async def list_workers(client: Client, service: str | None = None) -> list[WorkerInfo]:
    """Return the workers of one service, or of all services whose records the user may read."""
    if service is not None:
        return await read_workers(client, service)
    if (workers := await if_permitted(read_workers(client), None)) is not None:
        return workers
    records = [(item.key, item.value) for item in await scan_permitted(client, PROCESSES)]
    return decode_workers(records, {item.key: item.value for item in await scan_permitted(client, HANDLER_LISTS)})


def workers_in(catalog: Catalog, namespace: str) -> list[WorkerInfo]:
    """Return what :func:`read_workers` would for a namespace, without a request."""
    services = [one for one in catalog.all(RecipeKind.WORKERS) if one.namespace == namespace]
    return [worker for service in services for worker in _workers_of(service)]


def _workers_of(service: Resource) -> list[WorkerInfo]:
    records = [(f"{PROCESSES}{service.name}/{rest}", key.text) for rest, key in service.parts["processes"].items()]
    lists = {f"{HANDLER_LISTS}{service.name}/{rest}": key.text for rest, key in service.parts["handlers"].items()}
    return decode_workers(records, lists)
