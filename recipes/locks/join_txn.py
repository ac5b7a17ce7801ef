"""The txn with which a contender joins a queue, in the cheapest form that is likely to work.

The general form puts the contender's key unless it exists, and reads its predecessors. Three optimisations change what
that costs, and never what it means:

- A lock that this client last found free is probably free again. The first txn only puts the key into an empty queue,
  and reads nothing, which costs the server about half as much. A wrong guess costs one more request.
- In a queue where this client already has many waiters, it counts the predecessors instead of sorting them.
- The txn rarely fails, so the read that explains a failure is added only after one.

This is a hot path, which the lock benchmarks cover. Copying a message is several times faster than building it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from kvserver.proto import rpc_pb2
from kvserver.proto.conventions import prefix_end
from recipes.client.client import Client
from recipes.client.txn import Get
from recipes.client.types import RangeResult
from recipes.locks.countdown import is_crowded
from recipes.locks.leased_range import compare_leases
from recipes.locks.wait_rules import UNKNOWN, Blocker, Exclusive, newest

REMEMBERED_MAX = 1024
"""The number of free locks remembered per client. Programs that lock a new name each time gain nothing from more."""

_COUNT = Get("any", count_only=True).message(b"")
_NEWEST = newest(b"any", 0, 1).message(b"")


def remember_uncontended(client: Client, prefix: bytes) -> None:
    """Record that a lock was released after it had been acquired without waiting."""
    if len(client._free_locks) >= REMEMBERED_MAX:
        client._free_locks.clear()
    client._free_locks.add(prefix)


def take_uncontended(client: Client, prefix: bytes) -> bool:
    """Return whether a lock is remembered, and forget it: it is no longer free for the client's other contenders."""
    if prefix not in client._free_locks:
        return False
    client._free_locks.discard(prefix)
    return True


class JoinTxn:
    """The requests of one attempt to join a queue.

    Args:
        client: The client.
        prefix: The queue's key prefix, relative to the client's namespace.
        key: The contender's key, with the namespace.
        rule: The wait rule.
        with_put: Adds the put of that key to a txn.
        is_mutex: Whether the contender holds exactly if the queue is empty.

    Attributes:
        request: The txn to send next.
    """

    __slots__ = ("_is_crowded", "_is_optimistic", "_key", "_namespace", "_rule", "_with_put", "request")

    def __init__(
        self,
        client: Client,
        prefix: bytes,
        key: bytes,
        rule: Exclusive,
        with_put: Callable[[rpc_pb2.TxnRequest], rpc_pb2.TxnRequest],
        *,
        is_mutex: bool,
    ) -> None:
        self._namespace = client.namespace
        self._key = key
        self._rule = rule
        self._with_put = with_put
        self._is_optimistic = is_mutex and take_uncontended(client, prefix)
        may_count = not self._is_optimistic and (is_mutex or rule.stride > 0)
        self._is_crowded = may_count and is_crowded(client, prefix)
        self.request = self._if_empty(self._namespace + prefix) if self._is_optimistic else self._general()

    def _if_empty(self, start: bytes) -> rpc_pb2.TxnRequest:
        request = rpc_pb2.TxnRequest()
        compare_leases(request, start, prefix_end(start), leased=False)
        return self._with_put(request)

    def _general(self) -> rpc_pb2.TxnRequest:
        request = rpc_pb2.TxnRequest()
        request.compare.add(target=rpc_pb2.Compare.CREATE, key=self._key, create_revision=0)
        self._rule.add_terms(request, self._namespace)
        add_queue_reads(request.success.add, self._rule, self._namespace, is_crowded=self._is_crowded)
        return self._with_put(request)

    def widen(self) -> bool:
        """After a failed txn, drop one optimisation. Return False if none is left, so that the response has the key."""
        if self._is_optimistic:
            self.rebuild()
        elif not self.request.failure:
            self.request.failure.add().request_range.key = self._key
        else:
            return False
        return True

    def rebuild(self) -> None:
        """Use the general form, with the rule's current preconditions."""
        self._is_optimistic = False
        self.request = self._general()

    def blocker(self, response: rpc_pb2.TxnResponse) -> Blocker | None:
        """Return what the contender has to wait for, given the response to a txn that succeeded."""
        if self._is_optimistic:
            return None
        # The last response belongs to the put, and the others to the reads of the queue.
        reads = response.responses[:-1]
        return blocker_in(reads, self._rule, self._namespace, response.header.revision, is_crowded=self._is_crowded)


def add_queue_reads(
    add: Callable[[], rpc_pb2.RequestOp], rule: Exclusive, namespace: bytes, *, is_crowded: bool = False
) -> None:
    """Add the reads that find a new contender's predecessors to a txn.

    Servers count a queue much faster than they sort it. A crowded queue also skips the check for data keys.
    """
    for prefix in rule.prefixes if rule.reads_queue else ():
        start = namespace + prefix
        end = prefix_end(start)
        if is_crowded or rule.stride:
            read = add().request_range
            read.CopyFrom(_COUNT)
            if not is_crowded:
                compare_leases(add().request_txn, start, end, leased=True)
        else:
            free = add().request_txn
            compare_leases(free, start, end, leased=False)
            read = free.failure.add().request_range
            read.CopyFrom(_NEWEST)
            read.limit = rule.lookback
        read.key = start
        read.range_end = end


def blocker_in(
    responses: Sequence[rpc_pb2.ResponseOp], rule: Exclusive, namespace: bytes, token: int, *, is_crowded: bool = False
) -> Blocker | None:
    """Return the blocker, given the responses to :func:`add_queue_reads`. ``token`` is 0 before joining."""
    if is_crowded or rule.stride:
        blocker = rule.behind(responses[0].response_range.count)
        is_certain = blocker is None or is_crowded or responses[1].response_txn.succeeded
        return blocker if is_certain else UNKNOWN
    cut = len(namespace)
    before = [RangeResult(read.response_range, cut) for one in responses for read in one.response_txn.responses]
    return UNKNOWN if rule.has_data(before) else rule.blocker(before, token)
