"""Telling the store that was followed from another one that took its place.

A store that was wiped, or restored from a backup, comes back at the same address, often with the same cluster id and
term, and with a lower revision. A watch that is taken up again there waits for revisions that are long past for its
reader, and hears nothing. So after each interruption one linearizable read, for all watches of a client together, asks
for a record that is known, as of its own revision:

- the store's revision is below one that was seen before: a member that lags cannot answer so, another store does;
- the record is not there, or is another one: the other store has already passed the old revision.

What must not live here: what follows from it (``watch``).
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from itertools import chain, islice
from typing import TYPE_CHECKING

from kvserver.errors import Code
from kvserver.proto import kv_pb2, rpc_pb2
from recipes.errors import ClientError, CompactedError

if TYPE_CHECKING:
    from recipes.client.channel import Channel

logger = logging.getLogger("recipes.client.storeidentity")

_RANGE = b"/etcdserverpb.KV/Range"

VALUE_BYTES_MAX = 4096
"""Of larger records the value is neither read again nor compared: thousands of clients ask after an outage."""

KEYS_TRIED_MAX = 3
"""Keys to ask for when the servers let this user read some only."""

SMALL_STORE_REVISION = 20_000
"""A new store can pass a revision above this only when a client is away for long; below it, it takes seconds."""


class StoreIdentity:
    """What is known of the store, and whether the servers still have it.

    Args:
        channel: How to ask the servers.

    Attributes:
        revision: The highest revision that the store was seen at, 0 before it was seen.
        record: The newest record that is known, None while none is.
    """

    __slots__ = ("_channel", "record", "revision")

    def __init__(self, channel: Channel) -> None:
        self._channel = channel
        self.forget()

    def forget(self) -> None:
        """Know nothing: whatever store comes next is the one."""
        self.revision = 0
        self.record: kv_pb2.KeyValue | None = None

    def saw(self, revision: int, record: kv_pb2.KeyValue | None = None) -> None:
        """Take note of a revision of the store, and of a record that it has."""
        if revision > self.revision:
            self.revision = revision
        if record is not None and (self.record is None or record.mod_revision > self.record.mod_revision):
            self.record = record

    async def learn_record(self, key: bytes, range_end: bytes) -> None:
        """Get to know a record, if there is one: in a range that may be read, else anywhere in a small store."""
        ranges = [(key, range_end)]
        if self.revision <= SMALL_STORE_REVISION:
            ranges.append((b"\0", b"\0"))
        for start, end in ranges:
            request = rpc_pb2.RangeRequest(key=start, range_end=end, limit=1)
            try:
                response = await self._read(request)
            except ClientError as error:
                logger.debug("no record of the store is known: %s", error)
                return
            self.saw(response.header.revision, response.kvs[0] if response.kvs else None)
            if response.kvs:
                return

    async def is_another(self, keys: Iterable[bytes]) -> bool:
        """Return whether the servers have another store than the one that was seen.

        Args:
            keys: Keys that this user may read.

        Raises:
            UnavailableError: no server can tell now.
            DeadlineExceededError: likewise.
        """
        if not self.revision:
            return False
        record = self.record
        if record is not None:
            keys = chain([record.key], keys)
            request = rpc_pb2.RangeRequest(
                key=record.key, revision=record.mod_revision, keys_only=len(record.value) > VALUE_BYTES_MAX
            )
            try:
                response = await self._read(request)
            except CompactedError:
                pass  # the revision alone can tell
            except ClientError as error:
                if error.code == Code.OUT_OF_RANGE:  # a future revision
                    return True
                _raise_if_passing(error)
            else:
                return response.header.revision < self.revision or not _is_in(record, response)
        for key in islice(keys, KEYS_TRIED_MAX):
            try:
                response = await self._read(rpc_pb2.RangeRequest(key=key, keys_only=True))
            except ClientError as error:
                _raise_if_passing(error)
            else:
                return response.header.revision < self.revision
        return False

    async def is_compacted(self, key: bytes, revision: int) -> bool:
        """Return whether the history from a revision on was compacted; False while the servers do not say."""
        try:
            await self._read(rpc_pb2.RangeRequest(key=key, revision=revision, keys_only=True))
        except CompactedError:
            return True
        except (ClientError, RuntimeError) as error:  # a future revision most of the time, or a client that is closed
            logger.debug("revision %d: %s", revision, error)
        return False

    async def _read(self, request: rpc_pb2.RangeRequest) -> rpc_pb2.RangeResponse:
        answer = await self._channel.unary(_RANGE, request.SerializeToString(), read_only=True)
        return rpc_pb2.RangeResponse.FromString(answer)


def _raise_if_passing(error: ClientError) -> None:
    if error.code in (Code.UNAVAILABLE, Code.DEADLINE_EXCEEDED):
        raise error
    logger.info("the servers do not say whether their store is still the same: %s", error)


def _is_in(record: kv_pb2.KeyValue, response: rpc_pb2.RangeResponse) -> bool:
    if not response.kvs:
        return False
    found = response.kvs[0]
    return (
        (found.mod_revision, found.create_revision, found.version)
        == (record.mod_revision, record.create_revision, record.version)
    ) and (len(record.value) > VALUE_BYTES_MAX or found.value == record.value)
