"""``services``: lists registered services and instances, and takes instances out of rotation."""

from __future__ import annotations

from kvserver.system.textfile import readable
from recipes._runtime.instance import Status
from recipes._runtime.kvctl_command import kvctl_command
from recipes.client.client import Client
from recipes.ctl.admin.namespaces import listed
from recipes.ctl.core.application import Record, connected, one_name, print_json, show
from recipes.ctl.core.exit_codes import EXIT_ERROR, CommandError, bad_args
from recipes.ctl.core.invocation import Invocation
from recipes.ctl.inventory.reading.key_classifier import RecipeKind
from recipes.ctl.inventory.reading.leases import lease_ttls
from recipes.ctl.inventory.services import instances, requested_statuses, services
from recipes.ctl.operations.instance_status import set_status
from recipes.formats import Format, Native, format_of

SUGGESTED_IDS_MAX = 10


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
        records = listed(invocation, RecipeKind.SERVICE, lambda client: _instances(client, format, service), service)
        requested = ["requested"] if any(record["requested"] for record in records) else []
        show(invocation, records, (*columns, *requested))
    elif isinstance(format, Native):
        show(invocation, listed(invocation, RecipeKind.SERVICE, _services), ("service", "instances", "up"))
    else:
        raise bad_args(f"services in the format {name} cannot be listed: specify a service name")


def drain(invocation: Invocation) -> None:
    """Take an instance out of rotation."""
    _request(invocation, Status.DRAINING)


def undrain(invocation: Invocation) -> None:
    """Put an instance back into rotation, also one that is not running."""
    _request(invocation, Status.UP)


def _request(invocation: Invocation, status: Status) -> None:
    if len(invocation.words) != 2:
        service = invocation.words[0] if invocation.words else "NAME"
        listing = kvctl_command("services", service, namespace=invocation.flags.text("namespace"))
        raise bad_args(f"{invocation.command.name} takes a service and the ID of an instance; see `{listing}`")
    if invocation.flags.text("format") != "native":
        raise bad_args("only an instance with a record in the native format can be drained")
    service, instance_id = invocation.words
    name = readable(f"{service}/{instance_id}")

    async def request(client: Client) -> bool:
        """Request the status, and return whether the request outlasts a restart of the instance."""
        try:
            has_complied = await set_status(client, service, instance_id, status)
        except LookupError:
            ids = [one.id for one in await instances(client, service)]
            known = ", ".join(ids[:SUGGESTED_IDS_MAX]) + (", ..." if ids[SUGGESTED_IDS_MAX:] else "")
            raise LookupError(
                f"{name} is not registered; the service's instances: {readable(known) or 'none'}"
            ) from None
        if not has_complied:
            raise CommandError(EXIT_ERROR, f"{name} did not confirm the request: it may be stalled")
        return instance_id in await requested_statuses(client, service)

    is_stored = connected(invocation, request)
    if invocation.printer().name == "json":
        print_json(invocation, {"service": service, "id": instance_id, "status": status.value, "stored": is_stored})
    elif status is Status.UP:
        invocation.line(f"{name} is no longer drained")
    else:
        end = ", also across restarts" if is_stored else " or its process exits"
        undrain = kvctl_command("services undrain", service, instance_id, namespace=invocation.flags.text("namespace"))
        invocation.line(f"{name} is draining until you run `{undrain}`{end}")


async def _services(client: Client) -> list[Record]:
    return [{"service": one.name, "instances": one.instances, "up": one.up} for one in await services(client)]


async def _instances(client: Client, format: Format, service: str) -> list[Record]:
    found = await instances(client, service, format)
    lives = await lease_ttls(client, (one.lease_id for one in found))
    records: list[Record] = []
    for one in found:
        life = lives.get(one.lease_id)
        record: Record = {"service": service, "id": one.id, "seconds_left": None if life is None else life.left}
        record["requested"] = None if one.instance is None or one.instance.wish is None else one.instance.wish.value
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
    requests = await requested_statuses(client, service) if isinstance(format, Native) else {}
    for instance_id in sorted(requests.keys() - {one.id for one in found}):
        unknown: Record = dict.fromkeys(("address", "weight", "version", "tags", "metadata", "seconds_left"))
        stopped: Record = {"service": service, "id": instance_id, "status": "stopped"}
        records.append(unknown | stopped | {"requested": requests[instance_id]})
    return records
