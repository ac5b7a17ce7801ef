"""Creates the few permanent keys that a consumer needs before it can free space, even on a full store.

kvserver's reserve admits a small permanent key only as the companion of a leased key. So a rejected txn is repeated
with a temporary leased key beside it, ``~<lease id>``, which is deleted at once, or expires if the process dies.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import TypeVar

from recipes._core.handlers.redelivery import is_store_full
from recipes._runtime.loggers import get_logger
from recipes.client.client import Client
from recipes.client.txn import Put
from recipes.errors import ClientError

logger = get_logger(__name__)

T = TypeVar("T")

TEMPORARY_SECONDS = 30
"""The TTL of the temporary key."""


async def create_key(client: Client, key: str, value_bytes: int, commit: Callable[[Sequence[Put]], Awaitable[T]]) -> T:
    """Commit a txn that creates a key, using the reserve if the store is full.

    Args:
        client: The client.
        key: The key that the txn creates.
        value_bytes: The size of its value.
        commit: Commits the txn with the given puts added. It must be safe to call twice.
    """
    try:
        return await commit(())
    except ClientError as error:
        if not is_store_full(error):
            raise
    lease_id = await client.grant_lease(TEMPORARY_SECONDS)
    # A full store accepts a new permanent key only if the same txn puts a leased key whose name is about as large. So
    # pad the temporary key's name to the size of the permanent key and its value.
    temporary = f"{key.rpartition('/')[0]}/~{lease_id:x}".ljust(len(key) + value_bytes, "~")
    try:
        return await commit([Put(temporary, "", lease=lease_id)])
    finally:
        try:
            await client.revoke_lease(lease_id)
        except ClientError as error:
            logger.debug("%s is left to expire: %s", temporary, error)
