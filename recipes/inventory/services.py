"""Services and their instances."""

from __future__ import annotations

from dataclasses import dataclass, replace

from recipes._base.instance import Instance, Status
from recipes.client.client import Client
from recipes.client.txn import ModRevision, Put
from recipes.discovery.keys import SERVICES, WORKERS, requested_instance, requested_status_key, split_instance_key
from recipes.errors import WaitTimeoutError
from recipes.formats import Format, Native, NoInstanceRecordError
from recipes.inventory.access import if_permitted, scan_permitted

ATTEMPTS_MAX = 3
"""Attempts to set the status of an instance whose record changes concurrently."""

RESPONSE_SECONDS_MAX = 5.0

_REQUESTS = (Status.DRAINING.value.encode(), Status.DOWN.value.encode())


@dataclass(frozen=True, slots=True)
class Service:
    """A service's instance counts.

    Attributes:
        name: The service's name.
        instances: The number of registered instances.
        up: The number of instances with status ``up``.
    """

    name: str
    instances: int
    up: int


@dataclass(frozen=True, slots=True)
class Registered:
    """A stored instance record.

    Attributes:
        id: The instance's ID.
        instance: The decoded record, or None if it is invalid.
        problem: The decoding error.
        lease_id: The record's lease, or 0.
        mod_revision: The record's mod revision.
    """

    id: str
    instance: Instance | None
    problem: str
    lease_id: int
    mod_revision: int


async def services(client: Client) -> list[Service]:
    """Return the services that are registered in the native format."""
    found: dict[str, list[bool]] = {}
    for item in await scan_permitted(client, SERVICES):
        name, instance_id = split_instance_key(item.key)
        try:
            up = Native().decode(name, instance_id, item.value).status is Status.UP
        except ValueError:
            up = False
        found.setdefault(name, []).append(up)
    return [Service(name, len(ups), sum(ups)) for name, ups in found.items()]


async def instances(client: Client, service: str, format: Format | None = None) -> list[Registered]:
    """Return the instances of a service.

    Args:
        client: The client.
        service: The service's name.
        format: The record format. Defaults to the native format.

    Raises:
        ValueError: The name is not valid in that format.
    """
    format = format or Native()
    prefix = format.prefix(service)
    found = []
    async for item in client.scan(prefix):
        instance_id = item.key.removeprefix(prefix)
        instance = None
        problem = ""
        try:
            instance = format.decode(service, instance_id, item.value)
        except NoInstanceRecordError:
            continue
        except ValueError as error:
            problem = str(error)
        found.append(Registered(instance_id, instance, problem, item.lease_id, item.mod_revision))
    return found


async def requested_statuses(client: Client, service: str) -> dict[str, str]:
    """Return the statuses that operators have requested and that outlast restarts, by instance id."""
    found = await if_permitted(client.range(f"{WORKERS}{service}/", prefix=True), None)
    requests = {}
    for item in found or ():
        instance_id = requested_instance(service, item.key)
        if instance_id is not None and item.value in _REQUESTS:  # instances ignore other values too
            requests[instance_id] = item.text
    return requests


async def set_status(client: Client, service: str, instance_id: str, status: Status) -> bool:
    """Override an instance's status, or clear the override with ``up``. Return whether the instance complied.

    The override is written to the instance's record. The instance adopts it and rewrites the record with it. Instances
    of release 0.1.0 restore their previous record instead. The instance of a ``Service`` also stores the override under
    a key of its own, so that it outlasts restarts. ``up`` deletes that key even if the instance is not running.

    Raises:
        LookupError: The instance is not registered, and there was no request to delete.
    """
    key = Native().prefix(service) + instance_id
    wanted = None if status is Status.UP else status
    was_undone = wanted is None and await _delete_request(client, service, instance_id)
    for _ in range(ATTEMPTS_MAX):
        item = await client.get(key)
        if item is None and was_undone:
            return True
        if item is None:
            raise LookupError(f"{service}/{instance_id} is no longer registered")
        instance = Native().decode(service, instance_id, item.value)
        if instance.wish is wanted:
            return True
        record = Native().encode(replace(instance, wish=status), 0)
        assert record is not None
        asked = await client.txn(
            when=[ModRevision(key) == item.mod_revision], then=[Put(key, record, lease=item.lease_id)]
        )
        if asked:
            async with client.watch(key, start_revision=asked.revision + 1) as changes:
                try:
                    await changes.next(RESPONSE_SECONDS_MAX)
                except WaitTimeoutError:
                    return False  # no process is watching the record
    item = await client.get(key)
    return item is not None and Native().decode(service, instance_id, item.value).wish is wanted


async def _delete_request(client: Client, service: str, instance_id: str) -> bool:
    """Delete an operator's request, and return whether there was one."""
    key = requested_status_key(service, instance_id)
    # A role may cover only the records; the instance then deletes the key.
    existed = await if_permitted(client.get(key), None) is not None
    await if_permitted(client.delete(key), None)
    return existed
