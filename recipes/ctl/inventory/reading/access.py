"""Reads for users whose roles cover only a part of the keys. Servers deny a whole range if any of it is forbidden."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import NamedTuple, TypeVar

from kvserver.errors import Code, UserNotFoundError
from kvserver.proto.conventions import EVERY_KEY
from recipes.client.auth import Permission
from recipes.client.client import Client
from recipes.client.key_ranges import resolve
from recipes.client.transport.permission_errors import allowed_ranges
from recipes.client.transport.tls import ReloadingContext
from recipes.client.types import KeyValue
from recipes.ctl.inventory.reading.scanning import KeyRange
from recipes.errors import ClientError

T = TypeVar("T")

PAGE_KEYS = 1000


class User(NamedTuple):
    """A user of the cluster, with the names of its roles."""

    name: str
    roles: Sequence[str]


def certificate_user(client: Client) -> str | None:
    """Return the user that a client's certificate names, if it has one."""
    tls = client._core.config.tls
    return tls.user() if isinstance(tls, ReloadingContext) else None


async def own_user(client: Client) -> User | None:
    """Return the user that a client acts as, or None if that is unknown. A login or a token overrides a certificate."""
    config = client._core.config
    name = config.user
    if name is None and config.token is None:
        name = certificate_user(client)
    if not name:
        return None
    try:
        return User(name, await client.auth.roles_of(name))
    except ClientError as error:
        # A certificate may name a user that does not exist, and behind a proxy the servers see another certificate.
        if error.code != Code.PERMISSION_DENIED and error.message != UserNotFoundError.message:
            raise
        return None


async def permissions_of(client: Client, user: User) -> list[Permission]:
    """Return the permissions of all of a user's roles."""
    by_role = await asyncio.gather(*map(client.auth.permissions, user.roles))
    return [permission for permissions in by_role for permission in permissions]


async def readable_ranges(client: Client, user: User) -> list[KeyRange]:
    """Return the ranges that a user may read, merged and in order."""
    granted = await permissions_of(client, user)
    return allowed_ranges((one.key, one.range_end) for one in granted if "read" in one.access)


async def read_permitted(
    client: Client, prefix: str | bytes, read: Callable[[KeyRange], Awaitable[Sequence[T]]]
) -> list[T]:
    """Call ``read`` with the range of a prefix. If that is denied, call it with each part that the user may read.

    Raises:
        ClientError: The user may read none of it, or its roles are unknown.
    """
    whole = resolve(client.namespace, prefix, prefix=True)
    try:
        return list(await read(whole))
    except ClientError as error:
        parts = await permitted_parts(client, whole, error)
    return [found for part in parts for found in await read(part)]


async def permitted_parts(client: Client, whole: KeyRange, error: ClientError) -> list[KeyRange]:
    """Return the parts of a range that the user may read, after reading all of it has failed with ``error``.

    Raises:
        ClientError: ``error`` itself, if it is not a denied permission, the user may read no part of the range, or the
            user's roles are unknown.
    """
    if error.code != Code.PERMISSION_DENIED or (user := await own_user(client)) is None:
        raise error
    if not (parts := within(whole, await readable_ranges(client, user))):
        raise error
    return parts


async def scan_permitted(client: Client, prefix: str) -> list[KeyValue]:
    """Return the keys under a prefix that the user may read, in order."""

    async def read(span: KeyRange) -> list[KeyValue]:
        start, end = relative(client, span)
        found: list[KeyValue] = []
        revision = 0
        while True:
            page = await client.range(start, range_end=end, limit=PAGE_KEYS, revision=revision)
            found += page
            if not page.more:
                return found
            start = page[-1].raw_key + b"\0"
            revision = revision or page.revision

    return await read_permitted(client, prefix, read)


def relative(client: Client, span: KeyRange) -> tuple[bytes, bytes]:
    """Return a range under a non-empty prefix without the client's namespace."""
    return span[0][len(client.namespace) :], span[1][len(client.namespace) :]


def within(whole: KeyRange, spans: Iterable[KeyRange]) -> list[KeyRange]:
    r"""Return the parts of ``spans`` that lie within ``whole``.

    >>> within((b"b", b"e"), [(b"a", b"b"), (b"c", b"d"), (b"dd", b"\0")])
    [(b'c', b'd'), (b'dd', b'e')]
    """
    parts = []
    for key, end in spans:
        first = max(key, whole[0])
        last = min((one for one in (end, whole[1]) if one != EVERY_KEY), default=EVERY_KEY)
        if last == EVERY_KEY or first < last:
            parts.append((first, last))
    return parts
