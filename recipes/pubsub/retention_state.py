"""Everything that retention needs to know about a topic, read in one request."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import timedelta

from kvserver.errors import Code
from recipes._core.handlers.redelivery import fits
from recipes.client.client import Client
from recipes.client.txn import Get, ModRevision, Operation, Put
from recipes.client.types import KeyValue
from recipes.errors import ClientError
from recipes.pubsub.keys import TopicKeys
from recipes.pubsub.retention_policy import RetentionPolicy


@dataclass(frozen=True, slots=True)
class RetentionState:
    """A topic's bookkeeping keys at one revision.

    Attributes:
        keys: The topic's keys.
        revision: The revision of the read.
        messages: The number of stored messages.
        floor: The floor key.
        buckets: The keys below ``topics.buckets/<topic>/``, which include the policy.
    """

    keys: TopicKeys
    revision: int
    messages: int
    floor: KeyValue | None
    buckets: Sequence[KeyValue]

    def get(self, key: str) -> KeyValue | None:
        """Return one of :attr:`buckets`."""
        return next((item for item in self.buckets if item.key == key), None)

    @property
    def floor_offset(self) -> int:
        """The value of the floor, or 0."""
        return self.keys.gone(self.floor, ())

    @property
    def floor_revision(self) -> int:
        """When the floor was last written, or 0."""
        return 0 if self.floor is None else self.floor.mod_revision

    @property
    def policy_revision(self) -> int:
        """When the policy was last written, or 0."""
        record = self.get(self.keys.policy)
        return 0 if record is None else record.mod_revision

    @property
    def policy(self) -> RetentionPolicy:
        """The recorded limits."""
        record = self.get(self.keys.policy)
        return RetentionPolicy() if record is None else RetentionPolicy.decode(record.value)

    @property
    def expired(self) -> list[KeyValue]:
        """The time buckets that have expired, and are not folded into the floor yet."""
        return self.keys.expired(self.buckets)


async def read_state(
    client: Client, keys: TopicKeys, *writes: Operation, timeout: float | timedelta | None = None
) -> RetentionState:
    """Return a topic's state, after applying ``writes`` in the same txn."""
    reads = [Get(keys.messages, prefix=True, count_only=True), Get(keys.floor)]
    first = len(writes)
    try:
        found = await client.txn(then=[*writes, *reads, Get(keys.buckets, prefix=True)], timeout=timeout)
        buckets = list(found.range(first + 2))
    except ClientError as error:
        if writes or error.code != Code.PERMISSION_DENIED:
            raise
        # Retry without the buckets. A role that can access only the messages and the floor key can still trim.
        found = await client.txn(then=reads, timeout=timeout)
        buckets = []
    return RetentionState(keys, found.revision, found.range(first).count, found.range(first + 1).first, buckets)


async def write_policy(
    client: Client, state: RetentionState, policy: RetentionPolicy, lease: int | None = None
) -> None:
    """Store a policy that differs from the stored one. After a conflict or on a full store, the next check retries."""
    key = state.keys.policy
    record = state.get(key)
    if record is not None and record.lease_id == (lease or 0) and state.policy == policy:
        return
    put = Put(key, policy.encode(), lease=lease)
    await fits(client.txn(when=[ModRevision(key) == state.policy_revision], then=[put]))
