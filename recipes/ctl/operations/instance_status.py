"""Overrides the status of a service's instance."""

from __future__ import annotations

from dataclasses import replace

from recipes._core.wait_until import wait_for_rewrite
from recipes._runtime.denied_requests import if_permitted
from recipes._runtime.instance import Status
from recipes.client.client import Client
from recipes.client.txn import ModRevision, Put
from recipes.discovery.keys import requested_status_key
from recipes.formats import Native

ATTEMPTS_MAX = 3
"""Attempts to set the status of an instance whose record changes concurrently."""

RESPONSE_SECONDS_MAX = 5.0


async def set_status(client: Client, service: str, instance_id: str, status: Status) -> bool:
    """Override an instance's status, or clear the override with ``up``. Return whether the instance complied.

    The override is written to the instance's record. The instance adopts it and rewrites the record with it. The
    instance of a ``Service`` also stores the override under a key of its own, so that it outlasts restarts. ``up``
    deletes that key even if the instance is not running.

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
        if asked and not await wait_for_rewrite(client, key, asked.revision, RESPONSE_SECONDS_MAX, recipe="discovery"):
            # The record was not rewritten in time, so no process is watching it.
            return False
    item = await client.get(key)
    return item is not None and Native().decode(service, instance_id, item.value).wish is wanted


async def _delete_request(client: Client, service: str, instance_id: str) -> bool:
    """Delete an operator's request, and return whether there was one."""
    key = requested_status_key(service, instance_id)
    # Ignore a denial, because the user's role may cover only the instance records. In that case, the instance deletes
    # this key itself.
    existed = await if_permitted(client.get(key), None) is not None
    await if_permitted(client.delete(key), None)
    return existed
