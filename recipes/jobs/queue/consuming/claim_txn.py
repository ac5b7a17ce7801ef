"""Builds the txn that claims queue items, and parses its response. No I/O; see ``claims.py``.

Both encodings write the same keys. The *flat* one takes a whole batch or nothing, and is the cheaper one::

    if the first item of the batch exists and is unclaimed:
        if all are, and none has an attempt record: read them, claim them, record their first attempts
    else a competitor has that batch: try the next one, if any

Generated ids sort like the items' keys. So for a run of consecutive items, one range condition covers all claims,
another all records, and one read all values.

The *chained* encoding makes progress under contention, and handles items that have a record::

    for each job wanted:
        if the first candidate exists and is unclaimed: read it, claim it, record its first attempt or read its record
        else if the second one is: ...

Hot path: messages are built in place, because nested ``Txn`` objects are copied at each level.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from kvserver.proto.rpc_pb2 import Compare, ResponseOp, TxnRequest
from recipes.client.key_ranges import to_bytes
from recipes.client.txn import Delete, Txn, Value, Version
from recipes.client.types import KeyValue, RangeResult
from recipes.jobs.queue.keys import CLAIMS, TRIES
from recipes.jobs.queue.store import ItemPosition, QueueStore, Tries

FIRST_ATTEMPT = Tries(1, running=1)

_FIRST_ATTEMPT_RECORD = FIRST_ATTEMPT.encode().encode()
_PREFETCHED_RECORD = Tries(running=1).encode().encode()
_BLANK_RECORD = Tries().encode().encode()

_CREATE = Compare.CREATE


class Won(NamedTuple):
    """An item that a txn claimed.

    Attributes:
        place: The item's position.
        value: The payload.
        is_prefetched: Whether it was claimed without a free slot.
        record: Its earlier attempt record, or None if the txn wrote the first one.
        is_record_newer: Whether that record was written after the item.
    """

    place: ItemPosition
    value: bytes
    is_prefetched: bool
    record: KeyValue | None
    is_record_newer: bool = False


class ClaimTxn:
    """One attempt to claim items.

    Args:
        store: The queue.
        chains: The candidates for each job, in order of preference.
        slots: The number of leading chains whose jobs start immediately. The others are prefetched.
        name: The value of the claims, unique to this attempt.
        lease: The lease of the claims.
        is_flat: Whether to use the flat encoding, whose n-th batch is the n-th candidate of each chain.

    Attributes:
        needs_chains: Whether :meth:`won` saw an obstacle to the flat encoding, such as an attempt record.
    """

    def __init__(
        self, store: QueueStore, chains: list[list[ItemPosition]], slots: int, name: bytes, lease: int, is_flat: bool
    ) -> None:
        self.chains = chains
        self.slots = slots
        self.name = name
        self.is_flat = is_flat
        self.needs_chains = False
        self.lease = lease
        self._store = store
        self._namespace = store.client.namespace
        base = self._namespace + to_bytes(store.base)
        self._claims, self._tries = base + CLAIMS.encode(), base + TRIES.encode()

    def compose(self, txn: TxnRequest) -> None:
        """Add the claims to the success branch of ``txn``."""
        if self.is_flat:
            branch = txn.success
            for batch in self._batches():
                key, claim, _ = self._keys(batch[0])
                link = _if_free(branch.add().request_txn, key, claim, batch[0].create_revision)
                self._compose_batch(link.success.add().request_txn, batch)
                branch = link.failure
            return
        for chain, record in zip(self.chains, self._records(), strict=True):
            branch = txn.success
            for place in chain:
                key, claim, tries = self._keys(place)
                link = _if_free(branch.add().request_txn, key, claim, place.create_revision)
                link.success.add().request_range.key = key
                link.success.add(request_put={"key": claim, "value": self.name, "lease": self.lease})
                # This nested txn reads an existing attempt record in its success branch, and writes a new one in its
                # failure branch. The comparison fails if the record is blank or missing, because a value comparison is
                # false for a missing key. A missing record must be created in the claim's txn, because a full store
                # accepts a new permanent key only together with a leased key.
                count = link.success.add().request_txn
                count.compare.add(key=tries, target=Compare.VALUE, result=Compare.NOT_EQUAL, value=_BLANK_RECORD)
                count.success.add().request_range.key = tries
                # Mark the item as prefetched by rewriting its existing record unchanged. A new value would lose the
                # headers in that record.
                if record is _PREFETCHED_RECORD:
                    count.success.add(request_put={"key": tries, "ignore_value": True})
                count.failure.add(request_put={"key": tries, "value": record, "prev_kv": True})
                branch = link.failure

    def _batches(self) -> Iterator[Sequence[ItemPosition]]:
        # `zip` stops at the shortest chain, so an incomplete batch is not tried.
        return zip(*self.chains, strict=False)

    def _compose_batch(self, txn: TxnRequest, places: Sequence[ItemPosition]) -> None:
        when, then = txn.compare.add, txn.success.add
        keys, claims, tries = zip(*map(self._keys, places), strict=True)
        is_one_run = {place[:2] for place in places} == {(places[0].priority, True)}
        if is_one_run and len(keys) > 1 and claims == tuple(sorted(claims)):
            for run in (claims, tries):
                when(key=run[0], range_end=run[-1] + b"\0", target=_CREATE, create_revision=0)
            newest = max([place.create_revision for place in places])
            then(request_range={"key": keys[0], "range_end": keys[-1] + b"\0", "max_create_revision": newest})
        else:
            for key in claims + tries:
                when(key=key, target=_CREATE, create_revision=0)
            for key in keys:
                then().request_range.key = key
        for place, key, claim, record_key, record in zip(places, keys, claims, tries, self._records(), strict=True):
            when(key=key, target=_CREATE, create_revision=place.create_revision)
            then(request_put={"key": claim, "value": self.name, "lease": self.lease})
            then(request_put={"key": record_key, "value": record})

    def undoing(self) -> Txn:
        """Return the txn that releases whichever items this one has prefetched, for use without its response."""
        prefetched = [place for chain in self.chains[self.slots :] for place in chain]
        return Txn(then=[releasing(self._store, place, self.name) for place in prefetched])

    def _keys(self, place: ItemPosition) -> tuple[bytes, bytes, bytes]:
        """Return the keys of an item, its claim and its attempt record."""
        item_id = to_bytes(place.id)
        return self._namespace + to_bytes(place.key), self._claims + item_id, self._tries + item_id

    def _records(self) -> list[bytes]:
        return [
            _FIRST_ATTEMPT_RECORD if number < self.slots else _PREFETCHED_RECORD for number in range(len(self.chains))
        ]

    def won(self, responses: Sequence[ResponseOp]) -> list[Won]:
        """Return the claimed items."""
        return self._won_batch(responses) if self.is_flat else self._won_links(responses)

    def _won_batch(self, responses: Sequence[ResponseOp]) -> list[Won]:
        for batch in self._batches():
            link = responses[0].response_txn
            responses = link.responses
            if not link.succeeded:
                continue
            flat = responses[0].response_txn
            if not flat.succeeded:
                self.needs_chains = True
                break
            reads = flat.responses[: -2 * len(batch)]
            values = {item.key: item.value for read in reads for item in read.response_range.kvs[:]}
            return [
                Won(place, values[self._namespace + to_bytes(place.key)], number >= self.slots, None)
                for number, place in enumerate(batch)
            ]
        return []

    def _won_links(self, responses: Sequence[ResponseOp]) -> list[Won]:
        won = []
        for number, (chain, response) in enumerate(zip(self.chains, responses, strict=False)):
            inner = [response]
            for place in chain:
                link = inner[0].response_txn
                inner = link.responses[:]
                if link.succeeded:
                    count, record = inner[2].response_txn, None
                    self.needs_chains |= count.succeeded or count.responses[0].response_put.HasField("prev_kv")
                    if count.succeeded:
                        record = RangeResult(count.responses[0].response_range, len(self._namespace)).first
                    item = inner[0].response_range.kvs[0]
                    is_record_newer = record is not None and record.mod_revision > item.mod_revision
                    won.append(Won(place, item.value, number >= self.slots, record, is_record_newer))
                    break
        return won


def _if_free(txn: TxnRequest, key: bytes, claim: bytes, create_revision: int) -> TxnRequest:
    txn.compare.add(key=claim, target=_CREATE, create_revision=0)
    txn.compare.add(key=key, target=_CREATE, create_revision=create_revision)
    return txn


def releasing(store: QueueStore, place: ItemPosition, name: bytes) -> Txn:
    """Return the idempotent txn that releases a prefetched item, and deletes its record if the claim created it."""
    claim, record = store.claim_key(place.id), store.tries_key(place.id)
    unmark = Txn([Version(record) == 1, Value(record) == _PREFETCHED_RECORD], [Delete(record)])
    return Txn([Value(claim) == name], [Delete(claim), unmark])
