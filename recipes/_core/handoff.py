"""Atomic hand-off: an enqueue or a publish as an operation of the caller's txn.

The caller sends the txn, and may send it again after an unknown outcome. By then the item may be finished, or the
message trimmed, so neither proves the first attempt. The operation therefore also writes a *receipt*, and does nothing
if that exists. Receipts are attached to a shared lease, which the operation names. Once the receipt has expired, so has
the lease, and the server rejects the whole txn. So one operation is never applied twice, however late it arrives.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from datetime import timedelta

from kvserver.proto.rpc_pb2 import TxnRequest
from recipes.client.client import Client
from recipes.client.idempotent_writes import fence
from recipes.client.key_ranges import to_bytes
from recipes.client.shared_lease import SharedLease
from recipes.client.txn import Compare, CreateRevision, Operation, Put, Txn
from recipes.errors import LeaseNotFoundError, OutcomeUnknownError, UnavailableError

RECEIPT_SECONDS = 600.0
"""How long a prepared operation stays valid and deduplicated. Far longer than a failover; it costs one small key."""


@dataclass(frozen=True, slots=True)
class SharedWrite:
    """A put that the other handoffs in a txn may contain too: that of a topic's time bucket.

    Attributes:
        key: Its absolute key.
        when: The conditions under which the handoff applies, with absolute keys.
        put: The put, as an operation that keeps its namespace.
        rest: The handoff's operations without it.
    """

    key: bytes
    when: Sequence[Compare]
    put: Handoff
    rest: Sequence[Operation]


@dataclass(frozen=True, slots=True)
class Handoff(Txn):
    """An enqueue or a publish for the ``then`` of a txn or of ``job.ack``.

    Created by ``Queue.prepare_put`` and ``Topic.prepare_publish``. However often it is sent, it is applied only once.
    About ten minutes after it was prepared, a txn that would apply it is rejected with ``LeaseNotFoundError``. It keeps
    the namespace of its queue or topic, whichever client sends it.

    Attributes:
        id: The item's id, or the idempotency key of the publish.

    ::

        ship = await shipments.prepare_put({"order": 7})
        event = await orders.prepare_publish({"paid": 7})
        await kv.txn(when=[held.guard(), ship.guard()], then=[Put("orders/7", "paid"), ship, event])
    """

    id: str = ""
    _namespace: bytes = field(default=b"", repr=False)
    _shared: SharedWrite | None = field(default=None, repr=False)

    def guard(self) -> Compare:
        """Return the condition that this operation has not been applied, to make the whole txn safe to retry."""
        return self.when[0]

    def message(self, namespace: bytes) -> TxnRequest:
        """Return the protobuf request."""
        return Txn.message(self, self._namespace)

    def _merge(self, branch: Sequence[Operation]) -> Sequence[Operation]:
        """Return the branch with each shared write moved to its end, where it applies if any of its handoffs does."""
        writes = [list(_shared_writes([operation], ())) for operation in branch]
        counts = Counter(key for found in writes for key in {write.key for write in found})
        repeated = {key for key, count in counts.items() if count > 1}
        puts: dict[bytes, list[Operation]] = {}
        for found in writes:
            for write in found:
                if write.key in repeated:
                    # A txn may not put one key twice, except in its two branches. So each earlier put is nested in the
                    # `otherwise` branch of the next one.
                    puts[write.key] = [Txn(write.when, [write.put], puts.get(write.key, []))]
        if not puts:
            return list(branch)
        return [*_without(repeated, branch), *(put for (put,) in puts.values())]


def _shared_writes(operations: Sequence[Operation], when: Sequence[Compare]) -> Iterator[SharedWrite]:
    """Yield the shared writes of the handoffs at any depth, with the conditions of the txns around them."""
    for operation in operations:
        if isinstance(operation, Handoff):
            if (shared := operation._shared) is not None:
                yield replace(shared, when=[*when, *shared.when])
        elif isinstance(operation, Txn):
            yield from _shared_writes(operation.then, [*when, *operation.when])
            # A write in `otherwise` should run only if this txn's conditions fail, but conditions cannot be negated. So
            # the write gets only the outer conditions, and may run needlessly. A needless write may make a subscriber
            # report a gap that does not exist, but never hides a real gap.
            yield from _shared_writes(operation.otherwise, when)


def _without(keys: set[bytes], operations: Sequence[Operation]) -> Iterator[Operation]:
    """Yield the operations without their shared writes to these keys."""
    for operation in operations:
        if isinstance(operation, Handoff):
            shared = operation._shared
            yield replace(operation, then=shared.rest, _shared=None) if shared and shared.key in keys else operation
        elif isinstance(operation, Txn):
            yield Txn(operation.when, [*_without(keys, operation.then)], [*_without(keys, operation.otherwise)])
        else:
            yield operation


async def receipt_lease(client: Client, receipts: str, timeout: float | timedelta | None) -> int:
    """Return the lease for the receipts under a prefix."""
    try:
        return await _shared_lease(client, receipts).verified(timeout=timeout)
    except OutcomeUnknownError as error:
        # The lease may have been granted, but an unused lease expires. So the caller can treat this as a plain failure.
        raise UnavailableError(f"no lease for the receipts in {receipts}: {error}") from error


async def reserve_revision(client: Client, receipts: str, timeout: float | timedelta | None) -> tuple[int, int]:
    """Return the lease for the receipts, and a revision that no later caller can read.

    Items sort by the revision that their producer saw. Preparing one enqueues nothing, so without this write all items
    that are prepared for one txn would have the same revision.
    """
    lease = _shared_lease(client, receipts)
    try:
        while True:
            lease_id = await lease.get(timeout=timeout)
            try:
                written = await client.txn(then=[Put(receipts, "", lease=lease_id)], timeout=timeout)
            except LeaseNotFoundError:
                lease.drop(lease_id)
            else:
                return lease_id, written.revision - 1
    except OutcomeUnknownError as error:
        # The write may have been applied, but the lease and its key expire. So the caller can treat this as a plain
        # failure.
        raise UnavailableError(f"no lease for the receipts in {receipts}: {error}") from error


def _shared_lease(client: Client, receipts: str) -> SharedLease:
    return SharedLease(client, RECEIPT_SECONDS, receipts.removesuffix("/"))


def compose_handoff(
    client: Client,
    id: str,
    receipt: Put,
    writes: Sequence[Operation],
    *,
    unless: Sequence[CreateRevision],
    shared: Put | None = None,
) -> Handoff:
    """Return the operation that applies ``writes`` and ``shared`` once, unless one of the keys in ``unless`` exists."""
    is_new = fence(client, receipt.key, 0)
    absolute = [CreateRevision(client.namespace + to_bytes(one.key), prefix=one.prefix) for one in unless]
    absent = [replace(key == 0, absolute=True) for key in absolute]

    def with_receipt(operations: Sequence[Operation]) -> list[Operation]:
        # A duplicate gets a receipt too: the keys in ``unless`` may be gone when the txn is retried.
        return [receipt, Txn(absent, operations)] if absent else [receipt, *operations]

    handoff = Handoff([is_new], with_receipt(writes), id=id, _namespace=client.namespace)
    if shared is None:
        return handoff
    put = Handoff([], [shared], _namespace=client.namespace)
    write = SharedWrite(client.namespace + to_bytes(shared.key), [is_new, *absent], put, handoff.then)
    return replace(handoff, then=with_receipt([shared, *writes]), _shared=write)
