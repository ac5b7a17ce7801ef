"""Find the newest valid version for a process to start with when the active configuration is invalid.

This should be the version that running processes kept. A document written with a plain put is not in the history, so
two more sources are searched: the copy that a running process stored when it rejected the active version, and the key's
earlier, uncompacted revisions.

A YAML document whose only problem is a number such as ``010`` was valid up to release 0.3.0. Unless running processes
rejected it, it is interpreted as in that release, so that an upgrade does not lose an application's settings.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from typing import TypeAlias

from recipes._base.loggers import get_logger
from recipes.client.client import Client
from recipes.client.key_ranges import to_bytes
from recipes.config.binding import raw_of
from recipes.config.document import DocumentFormat, Raw
from recipes.config.keys import last_good_key
from recipes.config.reader import ConfigReader
from recipes.config.reports import read_last_good
from recipes.errors import ClientError

logger = get_logger(__name__)

Check: TypeAlias = Callable[[Raw], Awaitable[list[str] | None]]
"""Returns None if a version of a layer is invalid, and otherwise its errors about ambiguous YAML scalars."""

REVISIONS_MAX = 20
"""Maximum number of earlier revisions that a starting process tries."""


async def newest_valid(store: ConfigReader, check: Check, rejected: Raw, active: int) -> tuple[Raw, int] | None:
    """Return the newest valid stored version with its number, or None if there is none or the cluster is unreachable.

    Args:
        store: The configuration store.
        check: Validates a version.
        rejected: The active, invalid configuration.
        active: Its version, or 0 if it was deleted.
    """
    client = store._client
    format = store._format
    if format == "yaml" and rejected and (ambiguities := await check(rejected)):
        kept = await _newest(store.key, check, _kept_by_others(client, store.key, active), None, rejected={})
        if kept is None or set(ambiguities) <= set(await check(kept[0]) or ()):
            return rejected, active
    found: tuple[Raw, int] | None = None
    revisions = _revisions(client, store.key, active, is_tree=format is None)
    for versions in (_history(store, format), _kept_by_others(client, store.key, active), revisions):
        if versions is revisions and format is None and found is None:
            break  # the tree was never known to be valid, so its earlier revisions are partial writes
        found = await _newest(store.key, check, versions, found, rejected)
    return found


async def _newest(
    key: str,
    check: Check,
    versions: AsyncGenerator[tuple[Raw, int], None],
    found: tuple[Raw, int] | None,
    rejected: Raw,
) -> tuple[Raw, int] | None:
    """Return the first valid one of ``versions`` if it is newer than ``found``, else ``found``."""
    try:
        async with aclosing(versions):
            async for raw, version in versions:
                if found is not None and version <= found[1]:
                    break
                if raw != rejected and await check(raw) is not None:
                    return raw, version
    except ClientError as error:
        logger.info("the history of %s cannot be read: %s", key, error)
    return found


async def _history(store: ConfigReader, format: DocumentFormat | None) -> AsyncGenerator[tuple[Raw, int], None]:
    async for entry in store._newest_first():
        try:
            raw = raw_of(entry.document, format)
        except ValueError:
            continue
        yield raw, entry.version


async def _kept_by_others(client: Client, key: str, active: int) -> AsyncGenerator[tuple[Raw, int], None]:
    kept = read_last_good(await client.get(last_good_key(key)))
    if kept is not None and (kept[1] <= active or not active):
        yield kept


async def _revisions(client: Client, key: str, active: int, *, is_tree: bool) -> AsyncGenerator[tuple[Raw, int], None]:
    head = to_bytes(f"{key}/" if is_tree else key)
    revision = active if is_tree else active - 1  # a later key deletion may have made the tree invalid
    for _ in range(REVISIONS_MAX):
        items = await client.range(head, prefix=is_tree, revision=revision) if revision > 0 else ()
        if not len(items):
            return
        version = max(item.mod_revision for item in items)
        yield {item.raw_key[len(head) :]: item.value for item in items}, version
        revision = version - 1
