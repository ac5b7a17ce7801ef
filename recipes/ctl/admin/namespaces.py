"""Lists that are empty because the programs use another namespace say so."""

from __future__ import annotations

import asyncio
import logging
import shlex
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from typing import TypeVar

from recipes.client.client import Client
from recipes.client.keys import to_text
from recipes.console.wording import many, readable
from recipes.ctl.core.application import connected
from recipes.ctl.core.invocation import Invocation
from recipes.errors import ClientError
from recipes.inventory.layout import RecipeKind
from recipes.inventory.scanning import sample_roles

logger = logging.getLogger(__name__)

T = TypeVar("T")

NAMED_MAX = 5
"""Namespaces that are named, the fullest first."""


def listed(
    invocation: Invocation, kind: RecipeKind, read: Callable[[Client], Awaitable[Sequence[T]]], name: str | None = None
) -> Sequence[T]:
    """Return what ``read(client)`` finds. If that is nothing, say on standard error which namespaces have something.

    That takes a sample of the store's keys, which scripts that ask for JSON are spared.

    Args:
        invocation: The command.
        kind: What it lists.
        read: Reads the list.
        name: The one service, queue or the like that the list is about.
    """

    async def read_or_search(client: Client) -> Sequence[T]:
        found = await read(client)
        if not found and invocation.printer().name != "json":
            try:
                async with asyncio.timeout(invocation.timeout):
                    hints = await _hints(client, kind, name)
            except (ClientError, TimeoutError) as error:  # the list itself is right
                logger.debug("other namespaces cannot be searched: %r", error)
            else:
                for hint in hints:
                    invocation.complain(readable(hint))
        return found

    return connected(invocation, read_or_search)


async def _hints(client: Client, kind: RecipeKind, name: str | None) -> list[str]:
    found = {(role.namespace, role.name) for role in await sample_roles(client, kind) if name in (None, role.name)}
    counts = Counter(namespace for namespace, _ in sorted(found))
    if to_text(client.namespace) in counts:
        return []
    hints = []
    for namespace, count in counts.most_common(NAMED_MAX):
        what = kind.counted(count) if name is None else f"{name} is"
        if namespace:
            hints.append(f"{what} below {namespace}: give --namespace {shlex.quote(namespace)} or set KVCTL_NAMESPACE")
        else:
            hints.append(f"{what} outside all namespaces: give --namespace ''")
    if len(counts) > NAMED_MAX:
        hints.append(f"and more in {many(len(counts) - NAMED_MAX, 'other namespace')}")
    return hints
