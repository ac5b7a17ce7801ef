"""``services``: lists registered services and instances."""

from __future__ import annotations

from recipes.client.client import Client
from recipes.client.types import Json
from recipes.ctl.admin.namespaces import listed
from recipes.ctl.core.application import one_name, show
from recipes.ctl.core.exit_codes import bad_args
from recipes.ctl.core.invocation import Invocation
from recipes.formats import Format, Native, format_of
from recipes.inventory.key_classifier import RecipeKind
from recipes.inventory.leases import lease_ttls
from recipes.inventory.services import instances, services

Record = dict[str, Json]


def run(invocation: Invocation) -> None:
    """Print all services, or one service's instances."""
    service = one_name(invocation, "service")
    name = invocation.flags.text("format")
    try:
        format = format_of(name)  # type: ignore[arg-type]
    except ValueError:
        raise bad_args(f'--format={name}: expected "native", "grpc-naming" or "skydns"') from None
    if service is not None:
        columns = ("id", "address", "status", "weight", "version", "tags", "metadata", "seconds_left")
        show(
            invocation,
            listed(invocation, RecipeKind.SERVICE, lambda client: _instances(client, format, service), service),
            columns,
        )
    elif isinstance(format, Native):
        show(invocation, listed(invocation, RecipeKind.SERVICE, _services), ("service", "instances", "up"))
    else:
        raise bad_args(f"services in the format {name} cannot be listed: specify a service name")


async def _services(client: Client) -> list[Record]:
    return [{"service": one.name, "instances": one.instances, "up": one.up} for one in await services(client)]


async def _instances(client: Client, format: Format, service: str) -> list[Record]:
    found = await instances(client, service, format)
    lives = await lease_ttls(client, (one.lease_id for one in found))
    records: list[Record] = []
    for one in found:
        life = lives.get(one.lease_id)
        record: Record = {"service": service, "id": one.id, "seconds_left": None if life is None else life.left}
        if one.instance is None:
            record |= dict.fromkeys(("address", "status", "weight", "version", "tags"))
            record |= {"status": "unreadable", "metadata": {"error": one.problem}}
        else:
            record |= {
                "address": one.instance.address,
                "status": one.instance.status.value,
                "weight": one.instance.weight,
                "version": one.instance.version,
                "tags": list(one.instance.tags),
                "metadata": dict(one.instance.metadata),
            }
        records.append(record)
    return records
