"""The problems that the processes of services report, from the store or from a catalog."""

from __future__ import annotations

from recipes.client.client import Client
from recipes.ctl.inventory.catalog import Resource
from recipes.ctl.inventory.reading.access import scan_permitted
from recipes.service.keys import PROCESSES, problems_prefix
from recipes.service.monitoring.problem_record import ProcessProblem, decode_problems


async def read_problems(client: Client, service: str | None = None) -> list[ProcessProblem]:
    """Return the problems of one service, or of all services whose records the user may read."""
    records = await scan_permitted(client, PROCESSES if service is None else problems_prefix(service))
    return decode_problems((item.key, item.value) for item in records)


def problems_in(service: Resource) -> list[ProcessProblem]:
    """Return what :func:`read_problems` would for a service in a catalog, without a request."""
    prefix = problems_prefix(service.name)
    return decode_problems((prefix + rest, record.text) for rest, record in service.parts["problems"].items())
