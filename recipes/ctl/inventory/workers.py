"""The worker processes of services and the problems that they report, from the store or from a catalog."""

from __future__ import annotations

from recipes._runtime.denied_requests import if_permitted
from recipes.client.client import Client
from recipes.client.txn import Get
from recipes.ctl.inventory.catalog import Catalog, Resource
from recipes.ctl.inventory.reading.access import scan_permitted
from recipes.ctl.inventory.reading.key_classifier import RecipeKind
from recipes.ctl.inventory.roster import Roster
from recipes.service.keys import HANDLER_LISTS, PROCESSES, problems_prefix
from recipes.service.monitoring.problem_record import ProcessProblem, decode_problems
from recipes.service.worker_info import HandlerInfo, WorkerInfo, read_workers

__all__ = ["HandlerInfo", "WorkerInfo", "list_workers", "read_roster", "read_workers", "roster_in", "workers_in"]


async def list_workers(client: Client, service: str | None = None) -> list[WorkerInfo]:
    """Return the workers of one service, or of all services whose records the user may read."""
    return (await read_roster(client)).workers if service is None else await read_workers(client, service)


async def read_roster(client: Client, service: str | None = None) -> Roster:
    """Return the workers and problems of one service, or of all services whose records the user may read."""
    below = "" if service is None else f"{service}/"
    reads = [Get(PROCESSES + below, prefix=True), Get(HANDLER_LISTS + below, prefix=True)]
    if (found := await if_permitted(client.txn(then=reads), None)) is not None:
        records, lists = list(found.range(0)), list(found.range(1))
    else:
        records = await scan_permitted(client, PROCESSES + below)
        lists = await scan_permitted(client, HANDLER_LISTS + below)
    return Roster([(item.key, item.value) for item in records], {item.key: item.value for item in lists})


def workers_in(catalog: Catalog, namespace: str) -> list[WorkerInfo]:
    """Return what :func:`read_workers` would for a namespace, without a request."""
    return roster_in(catalog, namespace).workers


def roster_in(catalog: Catalog, namespace: str) -> Roster:
    """Return the roster of a namespace, without a request. It omits the problem records."""
    services = [one for one in catalog.all(RecipeKind.WORKERS) if one.namespace == namespace]

    def values(root: str, part: str) -> dict[str, str]:
        return {f"{root}{one.name}/{rest}": key.text for one in services for rest, key in one.parts[part].items()}

    return Roster(values(PROCESSES, "processes").items(), values(HANDLER_LISTS, "handlers"))


async def read_problems(client: Client, service: str | None = None) -> list[ProcessProblem]:
    """Return the problems of one service, or of all services whose records the user may read."""
    records = await scan_permitted(client, PROCESSES if service is None else problems_prefix(service))
    return decode_problems((item.key, item.value) for item in records)


def problems_in(service: Resource) -> list[ProcessProblem]:
    """Return what :func:`read_problems` would for a service in a catalog, without a request."""
    prefix = problems_prefix(service.name)
    return decode_problems((prefix + rest, record.text) for rest, record in service.parts["problems"].items())
