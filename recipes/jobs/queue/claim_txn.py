"""Builds the txn that claims queue items, and parses its response. No I/O; see :mod:`recipes.jobs.queue.claims`.

Both encodings write the same keys. The *flat* one takes all items or none, and is the cheaper one::

    if every item exists, is unclaimed and has no attempt record: read them, claim them, record their first attempts

The *chained* one makes progress under contention, and handles items that have a record::

    for each job wanted:
        if the first candidate exists and is unclaimed: read it, claim it, record its first attempt or read its record
        else if the second one is: ...

Hot path: messages are built in place, because nested ``Txn`` objects are copied at each level.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from kvserver.proto.rpc_pb2 import Compare, ResponseOp, TxnRequest
from recipes.client.key_ranges import to_bytes
from recipes.client.types import KeyValue, RangeResult
from recipes.jobs.queue.keys import CLAIMS, TRIES
from recipes.jobs.queue.store import ItemPosition, QueueStore, Tries

FIRST_ATTEMPT = Tries(1, running=True)

_FIRST_ATTEMPT_RECORD = FIRST_ATTEMPT.encode().encode()
_PREFETCHED_RECORD = Tries(running=True).encode().encode()
_BLANK_RECORD = Tries().encode().encode()

_CREATE = Compare.CREATE


class Won(NamedTuple):
    """An item that a txn claimed.

    Attributes:
        place: The item's position.
        value: The payload.
        is_prefetched: Whether it was claimed without a free slot.
        record: Its earlier attempt record, or None if the txn wrote the first one.
    """

    place: ItemPosition
    value: bytes
    is_prefetched: bool
    record: KeyValue | None


class ClaimTxn:
    """One attempt to claim items.

    Args:
        store: The queue.
        chains: The candidates for each job, in order of preference.
        slots: The number of leading chains whose jobs start immediately. The others are prefetched.
        name: The value of the claims, unique to this attempt.
        lease: The lease of the claims.
        is_flat: Whether to use the flat encoding, which ignores all but the first candidate of each chain.
    """

    def __init__(
        self, store: QueueStore, chains: list[list[ItemPosition]], slots: int, name: bytes, lease: int, is_flat: bool
    ) -> None:
        self.chains = chains
        self.slots = slots
        self.name = name
        self.is_flat = is_flat
        self._lease = lease
        self._namespace = store.client.namespace
        base = self._namespace + to_bytes(store.base)
        self._claims, self._tries = base + CLAIMS.encode(), base + TRIES.encode()

    def compose(self, txn: TxnRequest) -> None:
        """Add the claims to the success branch of ``txn``."""
        flat = txn.success.add().request_txn if self.is_flat else None
        for number, chain in enumerate(self.chains):
            record = _FIRST_ATTEMPT_RECORD if number < self.slots else _PREFETCHED_RECORD
            if flat is not None:
                tries = self._claim(flat, chain[0])
                flat.compare.add(key=tries, target=_CREATE, create_revision=0)
                flat.success.add(request_put={"key": tries, "value": record})
                continue
            branch = txn.success
            for place in chain:
                link = branch.add().request_txn
                tries = self._claim(link, place)
                # A value comparison is false for a missing key, so only a missing or blank record is overwritten. A
                # missing one must be created here: a full store admits a new permanent key only beside a leased one.
                count = link.success.add().request_txn
                count.compare.add(key=tries, target=Compare.VALUE, result=Compare.NOT_EQUAL, value=_BLANK_RECORD)
                count.success.add().request_range.key = tries
                count.failure.add(request_put={"key": tries, "value": record})
                branch = link.failure

    def _claim(self, txn: TxnRequest, place: ItemPosition) -> bytes:
        """Make ``txn`` read and claim an item if it is free. Return the key of the item's attempt record."""
        key, item_id = self._namespace + to_bytes(place.key), to_bytes(place.id)
        claim = self._claims + item_id
        when, then = txn.compare.add, txn.success.add
        when(key=claim, target=_CREATE, create_revision=0)
        when(key=key, target=_CREATE, create_revision=place.create_revision)
        then().request_range.key = key
        then(request_put={"key": claim, "value": self.name, "lease": self._lease})
        return self._tries + item_id

    def won(self, responses: Sequence[ResponseOp], tried: set[str]) -> list[Won]:
        """Return the claimed items. Add their ids to ``tried``, and those of candidates that were unavailable."""
        won = []
        if self.is_flat:
            reads = responses[0].response_txn.responses[::3]  # none if the txn failed
            for number, ((place, *_), read) in enumerate(zip(self.chains, reads, strict=False)):
                tried.add(place.id)
                won.append(Won(place, read.response_range.kvs[0].value, number >= self.slots, None))
            return won
        for number, (chain, response) in enumerate(zip(self.chains, responses, strict=False)):
            inner = [response]
            for place in chain:
                tried.add(place.id)
                link = inner[0].response_txn
                inner = link.responses[:]
                if link.succeeded:
                    count, record = inner[2].response_txn, None
                    if count.succeeded:
                        record = RangeResult(count.responses[0].response_range, len(self._namespace)).first
                    won.append(Won(place, inner[0].response_range.kvs[0].value, number >= self.slots, record))
                    break
        return won
