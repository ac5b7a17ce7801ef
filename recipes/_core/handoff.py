"""Atomic hand-off: an enqueue or a publish as an operation of the caller's txn.

The caller sends the txn, and may send it again after an unknown outcome. By then the item may be finished, or the
message trimmed, so neither proves the first attempt. The operation therefore also writes a *receipt*, and does nothing
if that exists. Receipts are attached to a shared lease, which the operation names. Once the receipt has expired, so has
the lease, and the server rejects the whole txn. So one operation is never applied twice, however late it arrives.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import timedelta

from kvserver.proto.rpc_pb2 import TxnRequest
from recipes._core.expiry import SharedLease
from recipes.client.client import Client
from recipes.client.idempotent_writes import fence
from recipes.client.txn import Compare, CreateRevision, Operation, Put, Txn
from recipes.errors import OutcomeUnknownError, UnavailableError

RECEIPT_SECONDS = 600.0
"""How long a prepared operation stays valid, and its id is recognised: far longer than a failover, at one small key."""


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

    def guard(self) -> Compare:
        """Return the condition that this operation has not been applied, to make the whole txn safe to retry."""
        return self.when[0]

    def message(self, namespace: bytes) -> TxnRequest:
        """Return the protobuf request."""
        return Txn.message(self, self._namespace)


async def prepare_handoff(
    client: Client,
    id: str,
    receipt: str,
    writes: Sequence[Operation],
    *,
    unless: Sequence[CreateRevision],
    timeout: float | timedelta | None,
) -> Handoff:
    """Return the operation that applies ``writes`` once, unless one of the keys in ``unless`` exists."""
    try:
        lease_id = await SharedLease(client, RECEIPT_SECONDS, receipt.rpartition("/")[0]).verified(timeout=timeout)
    except OutcomeUnknownError as error:  # an unused lease expires
        raise UnavailableError(f"no lease for the receipt {receipt}: {error}") from error
    if unless:  # a duplicate gets a receipt too: these keys may be gone when the txn is retried
        writes = [Txn([key == 0 for key in unless], writes)]
    then = [Put(receipt, "", lease=lease_id), *writes]
    return Handoff([fence(client, receipt, 0)], then, id=id, _namespace=client.namespace)
