"""Atomic deletion of all of a recipe's keys, shared by the ``delete`` methods."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import timedelta

from kvserver.errors import Code
from recipes.client.client import Client
from recipes.client.txn import CreateRevision, Delete
from recipes.client.types import DeleteResult
from recipes.errors import ClientError, InUseError


async def delete_unless_in_use(
    client: Client,
    what: str,
    deletes: Sequence[Delete],
    *,
    in_use: Sequence[str],
    force: bool,
    timeout: float | timedelta | None,
    if_permitted: Sequence[str] = (),
) -> int:
    """Run ``deletes`` in one txn; return the number of keys removed.

    Args:
        client: The client.
        what: The recipe's kind and name, for the error.
        deletes: The recipe's keys. Prefixes must end with a separator, so that they match no other name.
        in_use: Prefixes that have keys only while consumers are running.
        force: Delete even if consumers are running.
        timeout: Deadline in seconds.
        if_permitted: More prefixes to delete, if the user's role covers them. An older role may not.

    Raises:
        InUseError: consumers are running; nothing was deleted.
    """
    unused = [] if force else [CreateRevision(prefix, prefix=True) == 0 for prefix in in_use]
    optional = [Delete(prefix, prefix=True) for prefix in if_permitted]
    try:
        result = await client.txn(when=unused, then=[*deletes, *optional], timeout=timeout)
    except ClientError as error:
        if error.code != Code.PERMISSION_DENIED or not optional:
            raise
        result = await client.txn(when=unused, then=deletes, timeout=timeout)
    if not result.succeeded:
        raise InUseError(
            f"{what} has running consumers: stop them first, or delete it with force=True (kvctl: --force)"
        )
    return sum(response.deleted for response in result.responses if isinstance(response, DeleteResult))
