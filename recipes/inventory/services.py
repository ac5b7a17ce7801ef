"""Services and their instances."""

from __future__ import annotations

from dataclasses import dataclass, replace

from recipes._base.instance import Instance, Status
from recipes.client.client import Client
from recipes.client.txn import ModRevision, Put
from recipes.discovery.keys import SERVICES, split_instance_key
from recipes.errors import WaitTimeoutError
from recipes.formats import Format, Native, NoInstanceRecordError

ASKED_MAX = 3
"""How often an instance is asked whose record changes just then."""

ANSWER_SECONDS_MAX = 5.0


@dataclass(frozen=True, slots=True)
class Service:
    """A service.

    Attributes:
        name: Its name.
        instances: How many instances are registered.
        up: How many of them want calls.
    """

    name: str
    instances: int
    up: int


@dataclass(frozen=True, slots=True)
class Registered:
    """A record of an instance.

    Attributes:
        id: The instance's id.
        instance: What it says, None when it cannot be read.
        problem: Why it cannot.
        lease_id: What keeps it, 0 for nothing.
        mod_revision: When it was written.
    """

    id: str
    instance: Instance | None
    problem: str
    lease_id: int
    mod_revision: int


async def services(client: Client) -> list[Service]:
    """Return the services that are registered in our own format."""
    found: dict[str, list[bool]] = {}
    async for item in client.scan(SERVICES):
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
        format: How they are written; our own format when None.

    Raises:
        ValueError: the format cannot have a service of this name.
    """
    format = format or Native()
    prefix = format.prefix(service)
    found = []
    async for item in client.scan(prefix):
        instance_id = item.key.removeprefix(prefix)
        instance, problem = None, ""
        try:
            instance = format.decode(service, instance_id, item.value)
        except NoInstanceRecordError:
            continue
        except ValueError as error:
            problem = str(error)
        found.append(Registered(instance_id, instance, problem, item.lease_id, item.mod_revision))
    return found


async def ask_for(client: Client, service: str, instance_id: str, status: Status) -> bool:
    """Ask an instance for a status, ``up`` to take an earlier wish back; return whether it does as it was asked.

    The wish is written into the instance's record. The instance takes it over and writes the record anew, with the
    wish in it. Instances of release 0.1.0 restore the record that they had.

    Raises:
        LookupError: there is no such instance (any more).
    """
    key = Native().prefix(service) + instance_id
    wanted = None if status is Status.UP else status
    for _ in range(ASKED_MAX):
        item = await client.get(key)
        if item is None:
            raise LookupError(f"{service}/{instance_id} is not registered any more")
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
                    await changes.next(ANSWER_SECONDS_MAX)
                except WaitTimeoutError:
                    return False  # nobody minds the record
    item = await client.get(key)
    return item is not None and Native().decode(service, instance_id, item.value).wish is wanted
