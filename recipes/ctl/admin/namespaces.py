"""Hints for list commands: warnings about unbounded growth, and other namespaces or names to try for an empty list."""

from __future__ import annotations

import asyncio
import difflib
import shlex
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from typing import TypeVar

from recipes._core.quantities import many
from recipes._runtime.arguments import plain_name
from recipes._runtime.denied_requests import if_permitted
from recipes._runtime.loggers import get_logger
from recipes.client.client import Client
from recipes.client.key_ranges import to_text
from recipes.ctl.core.application import connected
from recipes.ctl.core.exit_codes import EXIT_ERROR, CommandError
from recipes.ctl.core.invocation import Invocation
from recipes.ctl.inventory.backlogs.growth import read_growth
from recipes.ctl.inventory.reading.key_classifier import RecipeKind
from recipes.ctl.inventory.reading.names import is_unknown_queue
from recipes.ctl.inventory.reading.scanning import sample_roles
from recipes.errors import RecipeError

logger = get_logger(__name__)

T = TypeVar("T")

SUGGESTIONS_MAX = 5
"""Maximum number of namespaces or names to suggest."""

LIST_WORDS = ("list", "ls")


def listed(
    invocation: Invocation, kind: RecipeKind, read: Callable[[Client], Awaitable[Sequence[T]]], name: str | None = None
) -> Sequence[T]:
    """Return the result of ``read(client)``. If it is empty, print other namespaces or names to try to stderr.

    Also warns about unbounded growth. With JSON output, both checks are skipped to save the reads.

    Args:
        invocation: The command.
        kind: The kind of recipe being listed.
        read: Reads the list.
        name: The service, queue or other recipe that the list is restricted to.
    """

    async def read_or_search(client: Client) -> Sequence[T]:
        found = await read(client)
        is_top_level = invocation.command.parent is invocation.command.root
        if not found and name in LIST_WORDS and is_top_level:
            await _check_is_name(invocation, client, kind, name)
        try:
            async with asyncio.timeout(invocation.timeout):
                if not found and name is not None:
                    await _warn_of_missing_arguments(invocation, client, kind, name)
                if invocation.printer().name != "json":
                    for what, advice in await read_growth(client, kind, name):
                        invocation.eprint(f"Warning: {what}. {advice}")
                    for hint in [] if found else await _hints(client, kind, name):
                        invocation.eprint(hint)
        except (RecipeError, TimeoutError) as error:
            # Only log a failure to read the hints, because the list is correct without them.
            logger.debug("failed to read the hints for a list: %r", error)
        return found

    return connected(invocation, read_or_search)


def warn_of_unknown_queue(invocation: Invocation, name: str) -> None:
    """Warn if a queue has no keys, and suggest similar names and other namespaces.

    This is not an error, because an empty queue has no keys before its first deploy or while its workers are stopped.
    """

    async def find(client: Client) -> list[str]:
        return [] if await is_unknown_queue(client, plain_name("queue", name)) else [name]

    if not listed(invocation, RecipeKind.QUEUE, find, name):
        invocation.eprint(f"warning: queue {name} has no items and no consumers; check its name")


def suggestions(name: str, similar: Sequence[str]) -> list[str]:
    """Return the hints that offer similar names for one that was not found."""
    return [f"found nothing named {name}: did you mean {other}?" for other in similar[:SUGGESTIONS_MAX]]


async def _check_is_name(invocation: Invocation, client: Client, kind: RecipeKind, name: str) -> None:
    """Reject ``kvctl queue list`` unless a queue has that name: its empty table would read as "there are no queues"."""
    if not await if_permitted(_exists(client, kind, name), False):
        path = invocation.command.path
        raise CommandError(EXIT_ERROR, f'unknown command "{name}" for "{path}": run "{path}" for the list')


async def _warn_of_missing_arguments(invocation: Invocation, client: Client, kind: RecipeKind, name: str) -> None:
    """Warn if a subcommand without arguments, such as ``topics publish``, was read as a name that nothing has.

    A script that lists its queue named "jobs" is correct, and gets no warning.
    """
    # No warning is needed on a terminal, where the subcommand's usage has already been shown.
    if invocation.stderr.isatty():
        return
    subcommand = next((child for child in invocation.command.children if child.name == name), None)
    if subcommand is not None and not await _exists(client, kind, name):
        invocation.eprint(f'warning: "{name}" without arguments is treated as a name. Usage: {subcommand.use_line}')


async def _exists(client: Client, kind: RecipeKind, name: str) -> bool:
    return any(role.name == name for role in await sample_roles(client, kind))


async def _hints(client: Client, kind: RecipeKind, name: str | None) -> list[str]:
    known = sorted({(role.namespace, role.name) for role in await sample_roles(client, kind)})
    counts = Counter(namespace for namespace, other in known if name in (None, other))
    own = to_text(client.namespace)
    if own in counts:
        return []
    if name is not None and not counts:
        names = [other for namespace, other in known if namespace == own]
        # A Service names its tasks and cron jobs SERVICE.FUNCTION.
        similar = [other for other in names if other.endswith(f".{name}")] or difflib.get_close_matches(name, names, 1)
        return suggestions(name, similar)
    hints = []
    for namespace, count in counts.most_common(SUGGESTIONS_MAX):
        what = kind.counted(count) if name is None else f"{name} is"
        if namespace:
            hints.append(f"{what} under {namespace}: use --namespace {shlex.quote(namespace)} or set KVCTL_NAMESPACE")
        else:
            hints.append(f"{what} outside all namespaces: use --namespace ''")
    if len(counts) > SUGGESTIONS_MAX:
        hints.append(f"and more in {many(len(counts) - SUGGESTIONS_MAX, 'other namespace')}")
    return hints
