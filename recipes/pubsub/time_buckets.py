"""Expiry by age: a message is attached to a :mod:`~recipes.client.shared_lease`, its *bucket*.

A bucket has these keys below ``topics.buckets/<topic>/``:

- ``<lease hex>`` is written with each publish, so its mod revision is the offset of the bucket's last message. The key
  outlives the lease, and tells subscribers which messages they missed;
- ``<lease hex>/<n>/live`` is written with each batch of n messages, so its version counts them. It outlives the lease
  too, despite its suffix;
- ``<lease hex>/live`` expires with the messages.

A publisher that opens a bucket folds the expired ones into the floor:
:mod:`recipes.pubsub.consumer_group.losses.expired_messages`.

Topics that are declared by a prefix come and go. Unless one has a consumer group, its bookkeeping keys are attached to
a second, longer lease, so that an abandoned topic leaves nothing behind.

Those keys outlive the messages by another ``keep_seconds``, and by at least ten minutes. Each topic uses one lease for
each tenth of ``keep_seconds`` in which it gets messages.
"""

from __future__ import annotations

from datetime import timedelta
from functools import partial

from recipes.client.client import Client
from recipes.client.shared_lease import SLOTS, SharedLease
from recipes.client.txn import Put, Txn, Version
from recipes.errors import OutcomeUnknownError, UnavailableError
from recipes.pubsub.consumer_group.losses.expired_messages import fold
from recipes.pubsub.keys import BUCKETS, TopicKeys
from recipes.pubsub.retention_state import read_state

BOOKKEEPING_SECONDS_MIN = 600.0
"""A prefix's bookkeeping keys outlive the messages by the retention, and at least by this much."""


class TimeBuckets:
    """Provides the leases for one publisher's messages.

    Args:
        seconds: The retention.
        prefix: The prefix that declared it, if any.

    Attributes:
        bookkeeping_lease: The lease for the floor, the policy and the buckets' keys, as of the last :meth:`lease`.
    """

    def __init__(self, client: Client, keys: TopicKeys, seconds: float, prefix: str = "") -> None:
        self.bookkeeping_lease: int | None = None
        self._client = client
        self._keys = keys
        self._messages = SharedLease(client, seconds, keys.messages)
        lifetime = seconds + seconds / SLOTS + max(seconds, BOOKKEEPING_SECONDS_MIN)
        self._bookkeeping = SharedLease(client, lifetime, BUCKETS + prefix) if prefix else None
        self._current = 0

    async def lease(self, timeout: float | timedelta | None, *, verify: bool) -> int:
        """Return the lease for new messages. With ``verify``, check that it exists.

        Raises:
            UnavailableError: the lease could not be granted.
        """
        get = self._messages.verified if verify else self._messages.get
        try:
            lease_id = await get(prepare=partial(self._open, timeout=timeout), timeout=timeout)
            if verify or lease_id != self._current:
                await self.renew_bookkeeping_lease(timeout, verify=verify)
                self._current = lease_id
        except OutcomeUnknownError as error:
            # Raise `UnavailableError` instead, because no message was sent yet. The lease request's unknown outcome is
            # harmless, since any lease or key that it created will expire.
            raise UnavailableError(f"no lease for messages of topic {self._keys.name!r}: {error}") from error
        return lease_id

    def drop(self, lease_id: int) -> None:
        """Look up the leases again for the next message: one of them is gone."""
        self._messages.drop(lease_id)
        if self._bookkeeping is not None and self.bookkeeping_lease:
            self._bookkeeping.drop(self.bookkeeping_lease)
        self._current = 0

    async def renew_bookkeeping_lease(self, timeout: float | timedelta | None, *, verify: bool) -> None:
        """Update :attr:`bookkeeping_lease`."""
        self.bookkeeping_lease = await self._find_bookkeeping_lease(timeout, verify=verify)

    async def _find_bookkeeping_lease(self, timeout: float | timedelta | None, *, verify: bool) -> int | None:
        if self._bookkeeping is None:
            return None
        groups = await self._client.range(self._keys.groups, prefix=True, count_only=True, timeout=timeout)
        get = self._bookkeeping.verified if verify else self._bookkeeping.get
        return None if groups.count else await get(timeout=timeout)

    async def _open(self, lease_id: int, timeout: float | timedelta | None) -> None:
        bucket = self._keys.bucket(lease_id)
        live = f"{bucket}/live"
        # A revoked lease is granted again under the same id, so its old bucket may still exist. Create the new bucket
        # only after `fold` has removed the old one's keys.
        create = Txn([Version(live) == 0, Version(bucket) == 0], [Put(live, "", lease=lease_id)])
        while True:
            state = await read_state(self._client, self._keys, create, timeout=timeout)
            if state.expired:
                await fold(self._client, state, await self._find_bookkeeping_lease(timeout, verify=True), timeout)
            if state.get(live) is not None:
                return
