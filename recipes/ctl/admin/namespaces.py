"""Notes on lists: what grows without bound, and which other namespaces have what an empty list lacks."""

from __future__ import annotations

import asyncio
import logging
import shlex
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from typing import TypeVar

from kvserver.system.textfile import readable
from recipes.client.client import Client
from recipes.client.key_ranges import to_text
from recipes.console.formatting import many
from recipes.ctl.core.application import connected
from recipes.ctl.core.invocation import Invocation
from recipes.errors import RecipeError
from recipes.inventory.growth import read_growth
from recipes.inventory.key_classifier import RecipeKind
from recipes.inventory.scanning import sample_roles

logger = logging.getLogger(__name__)

T = TypeVar("T")

NAMED_MAX = 5
"""Namespaces that are named, the fullest first."""


def listed(
    invocation: Invocation, kind: RecipeKind, read: Callable[[Client], Awaitable[Sequence[T]]], name: str | None = None
) -> Sequence[T]:
    """Return what ``read(client)`` finds. If that is nothing, say on standard error which namespaces have something.

    Warnings about unbounded growth go there too. Scripts that ask for JSON are spared the reads for both.

    Args:
        invocation: The command.
        kind: What it lists.
        read: Reads the list.
        name: The one service, queue or the like that the list is about.
    """

    async def read_or_search(client: Client) -> Sequence[T]:
        found = await read(client)
        if invocation.printer().name != "json":
            try:
                async with asyncio.timeout(invocation.timeout):
                    for what, advice in await read_growth(client, kind, name):
                        invocation.complain(readable(f"Warning: {what}. {advice}"))
                    for hint in [] if found else await _hints(client, kind, name):
                        invocation.complain(readable(hint))
            except (RecipeError, TimeoutError) as error:  # the list itself is right
                logger.debug("the notes on a list cannot be read: %r", error)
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
