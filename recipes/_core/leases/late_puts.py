"""Deletes a key that a delayed put attaches to a lease after the key's owner has left.

Revoking a lease voids the puts that are still in flight. Deleting their keys does not, so an owner whose lease outlives
it has those keys watched for a while. Nothing waits for that, and it ends with the lease or the client.

A put that arrives within 60 seconds has its key deleted, unless the next term uses that key.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Set

from kvserver.proto.rpc_pb2 import Compare, RangeRequest, TxnRequest
from recipes._core.wait_until import wait_until
from recipes._runtime.lifecycle import first_of, start_detached
from recipes.client.client import Client
from recipes.client.lease_clock import SessionState
from recipes.client.session import Attempts, Session
from recipes.client.tracked_lease_id import LATE_SECONDS
from recipes.errors import ClientError, CompactedError


def delete_if_put_late(
    client: Client,
    lease: Session,
    key: bytes,
    value_hashes: Set[int] | None = None,
    is_in_use: Callable[[bytes], bool] = lambda _: False,
) -> None:
    """Delete a key in the background whenever a delayed put attaches it to a lease.

    A unique key, such as a lock's, is watched until the lease ends: a member can stay frozen for any time, and the key
    would block every other contender. Other keys may be put again on purpose, so they get :data:`LATE_SECONDS`.

    Args:
        client: The client.
        lease: The session that owns the lease.
        key: The absolute key.
        value_hashes: The ``hash()`` of each value that may arrive, unless the key is unique. Another process may put
            other values with the same lease.
        is_in_use: Returns whether the key has a new owner on the same lease, who then deletes it.
    """
    late_put = _LatePut(client, lease, key, value_hashes, is_in_use)
    task = start_detached(late_put.run(), name=f"recipes-late-put {key!r}", log_failure=False)
    client._core.unfinished.adopt(task, idle=True)


class _LatePut:
    """The cleanup of one key."""

    def __init__(
        self,
        client: Client,
        lease: Session,
        key: bytes,
        value_hashes: Set[int] | None,
        is_in_use: Callable[[bytes], bool],
    ) -> None:
        self._client = client
        self._lease = lease
        self._key = key
        self._value_hashes = value_hashes
        self._is_unique = value_hashes is None
        self._is_in_use = is_in_use

    async def run(self) -> None:
        try:
            time_limit = [] if self._is_unique else [asyncio.sleep(LATE_SECONDS)]
            await first_of(self._retry(self._watch), *time_limit, self._lease.lost.wait())
            # Check once more, because an outage may have hidden a put from the watch.
            await self._retry(self._delete_if_orphaned)
        except (RuntimeError, StopAsyncIteration):
            # These errors are expected if the client was closed. The key then expires with the lease.
            if not self._client._core.channel.closed:
                raise

    async def _retry(self, step: Callable[[], Awaitable[object]]) -> None:
        """Run a step until it succeeds or the lease is lost."""
        attempts = Attempts(self._lease, self._key)
        while self._lease.state is not SessionState.LOST:
            try:
                await step()
            except CompactedError:
                continue
            except ClientError as error:
                await attempts.after(error)
            else:
                return

    async def _watch(self) -> None:
        """Check the key now and after each put, until cancelled."""

        async def poll() -> tuple[None, bytes, int]:
            return None, self._key, await self._delete_if_orphaned()

        await wait_until(
            self._client,
            poll,
            puts=True,
            is_absolute=True,
            # A unique key is watched without a time limit, so turn off the periodic polling, which would go on forever.
            has_fallback=not self._is_unique,
            skip_while=lambda: self._is_in_use(self._key),
            timeout=None,
            what=f"a delayed put of {self._key!r} may still arrive",
        )

    async def _delete_if_orphaned(self) -> int:
        """Return the revision at which the key was read."""
        found = await self._client.rpc.kv.range(RangeRequest(key=self._key))
        for item in found.kvs:
            has_late_value = self._value_hashes is None or hash(item.value) in self._value_hashes
            if has_late_value and item.lease == self._lease.lease_id and not self._is_in_use(self._key):
                # The deletion is conditional, because a new owner may put the key meanwhile.
                request = TxnRequest()
                request.compare.add(key=self._key, target=Compare.MOD, mod_revision=item.mod_revision)
                request.success.add().request_delete_range.key = self._key
                await self._client.rpc.kv.txn(request)
        return found.header.revision
