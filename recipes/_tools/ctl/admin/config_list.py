"""``config list``: lists the configurations."""

from __future__ import annotations

from recipes._tools.ctl.core.application import connected, one_name, show
from recipes._tools.ctl.core.invocation import Invocation
from recipes._tools.inventory.configurations import configuration_keys, locate
from recipes.client.client import Client
from recipes.client.types import Json


def run(invocation: Invocation) -> None:
    """Print the configurations under a prefix."""
    prefix = one_name(invocation, "prefix") or ""

    async def read(client: Client) -> list[dict[str, Json]]:
        found = await locate(client, await configuration_keys(client, prefix))
        return [{"key": one.key, "stored_as": "tree" if one.is_tree else "document"} for one in found]

    show(invocation, connected(invocation, read), ("key", "stored_as"))
