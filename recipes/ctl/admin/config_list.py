"""``config list``: lists the configurations."""

from __future__ import annotations

from recipes.client.client import Client
from recipes.client.types import Json
from recipes.ctl.core.application import connected, one_name, show
from recipes.ctl.core.invocation import Invocation
from recipes.ctl.inventory.configurations import configuration_keys, locate


def run(invocation: Invocation) -> None:
    """Print the configurations under a prefix."""
    prefix = one_name(invocation, "prefix") or ""

    async def read(client: Client) -> list[dict[str, Json]]:
        found = await locate(client, await configuration_keys(client, prefix))
        return [{"key": one.key, "stored_as": "tree" if one.is_tree else "document"} for one in found]

    show(invocation, connected(invocation, read), ("key", "stored_as"))
