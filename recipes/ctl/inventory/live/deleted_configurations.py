"""Finds the configurations whose document was deleted while processes still read it."""

from __future__ import annotations

from recipes._runtime.denied_requests import if_permitted
from recipes.client.client import Client
from recipes.config.keys import HISTORY
from recipes.config.reader import ConfigReader
from recipes.ctl.inventory.catalog import Resource
from recipes.errors import ConfigInvalidError


def has_readers_and_history(configuration: Resource) -> bool:
    """Return whether a deletion would matter, and could be told from a configuration that never had a document."""
    is_read = any(rest.startswith("processes/") for rest in configuration.parts["readers"])
    return is_read and any(f"@{rest}".startswith(HISTORY) for rest in configuration.parts["marks"])


async def is_deleted(client: Client, key: str) -> bool:
    """Return whether a configuration had a document or a tree, and has neither. False if the user may not read it."""
    return await if_permitted(_is_deleted(client, key), False)


async def _is_deleted(client: Client, key: str) -> bool:
    if (await client.range(key, count_only=True)).count:
        return False
    if (await client.range(f"{key}/", prefix=True, count_only=True)).count:
        return False
    try:
        history = await ConfigReader(client, key).history()
    except (ConfigInvalidError, ValueError):
        # These keys are not a valid history, so another program must have written them.
        return False
    # If no version was ever active, the configuration was only staged and never published, so nothing was deleted.
    return any(entry.in_force for entry in history)
