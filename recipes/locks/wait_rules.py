"""Wait rules: when a contender becomes a holder, and what it watches until then.

A queue is a set of leased keys ordered by create revision (:mod:`recipes.locks.contender`). Locks, read-write locks and
semaphores differ only in how they treat a contender's *predecessors*:

- :class:`Exclusive` holds when no conflicting key precedes it, and watches the nearest one for deletion. Every
  contender conflicts with a mutex or a writer; only writers conflict with a reader.
- :class:`Standby` is a mutex for candidates and idle consumers, which may wait for the life of their process. It never
  polls.
- :class:`Candidate` is a standby that ignores the keys of nested names.
- :class:`Permits` holds when fewer than n keys precede it. Waiters near the front count deletions
  (:mod:`recipes.locks.countdown`). Those further back sleep until a key a few positions ahead changes: a contender that
  had to wait rewrites its key when it acquires.
- :class:`Admission`, for double barriers, holds once a group that includes it has been admitted.

A release therefore wakes the next holders and notifies only a few other waiters.

:class:`JoinTxn` builds the txn that joins a queue, and finds the first predecessor to wait for under a rule.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TypeAlias

from kvserver.proto import rpc_pb2
from kvserver.proto.conventions import prefix_end
from recipes.client.client import Client
from recipes.client.key_ranges import to_text
from recipes.client.txn import Compare, Get, Put, Value, Version
from recipes.client.types import KeyValue, RangeResult
from recipes.errors import OutcomeUnknownError, SizeConflictError
from recipes.locks.countdown import is_crowded
from recipes.locks.keys import is_candidate, limit_in
from recipes.locks.leased_range import compare_leases

Before: TypeAlias = Sequence[RangeResult | list[KeyValue]]
"""The keys found by each read of :meth:`Exclusive.before`."""

STRIDE_MAX = 16
"""How many waiters on different clients can acquire permits concurrently. Each release notifies as many clients."""


@dataclass(frozen=True, slots=True)
class Blocker:
    """What a contender waits for.

    Attributes:
        key: A key, or the start of a range, relative to the client's namespace.
        range_end: The end of the range; empty for a single key.
        puts: Whether a write counts too, not only a deletion.
        departures: If not 0, the range is the queue, and this many predecessors must leave it.
        other_key: A second key, whose deletion also ends the wait.
    """

    key: bytes
    range_end: bytes = b""
    puts: bool = False
    departures: int = 0
    other_key: bytes = b""

    @property
    def keys(self) -> tuple[bytes, ...]:
        """The keys to watch."""
        return (self.key, self.other_key) if self.other_key else (self.key,)


UNKNOWN = Blocker(b"")
"""Data keys are mixed with the contenders, so finding the blocker takes another read."""


class Exclusive:
    """Holds when no conflicting contender precedes it.

    Args:
        prefixes: The key prefixes of conflicting contenders.

    Attributes:
        places: The maximum number of concurrent holders.
        stride: How many waiters at the front count deletions instead of watching one key.
        announces: Whether a contender that waited rewrites its key on acquiring, to wake later waiters.
        terms: Preconditions for joining the queue.
        lookback: How many predecessors per prefix a new contender reads, unless it counts them.
        polls: Whether a waiter checks its blocker periodically, besides watching it.
        reads_queue: Whether :meth:`before` reads the queue's keys, which may be mixed with data keys.
    """

    places = 1
    stride = 0
    announces = False
    lookback = 1
    polls = True
    reads_queue = True
    terms: tuple[Compare, ...] = ()

    def __init__(self, *prefixes: bytes) -> None:
        self.prefixes = prefixes

    def before(self, revision: int = 0) -> list[Get]:
        """Return the reads that find predecessors: keys created up to ``revision``, or all keys if it is 0."""
        return [newest(prefix, revision, self.lookback) for prefix in self.prefixes]

    def is_contender(self, item: KeyValue) -> bool:
        """Return whether a key under the prefixes is a contender. Any other key counts as data."""
        return bool(item.lease_id)

    def has_data(self, before: Before) -> bool:
        """Return whether the reads have found a key that is not a contender."""
        return not all(self.is_contender(item) for found in before for item in found)

    def blocker(self, before: Before, token: int) -> Blocker | None:
        """Return what to wait for, None when it is the contender's turn.

        Args:
            before: The results of the reads of :meth:`before`.
            token: The create revision of the contender's key; 0 when it has not joined.
        """
        nearest = max((item for found in before for item in found), key=_created, default=None)
        return None if nearest is None else Blocker(nearest.raw_key)

    def behind(self, count: int) -> Blocker | None:
        """Return the blocker behind ``count`` predecessors, for a queue in which only their number matters."""
        if count < self.places:
            return None
        return Blocker(self.prefixes[0], prefix_end(self.prefixes[0]), departures=count - self.places + 1)

    def following(self, key: bytes) -> Blocker:
        """Return the blocker of a waiter that is far from the front, given the key that is one stride ahead of it."""
        return Blocker(key, puts=True)

    def add_terms(self, request: rpc_pb2.TxnRequest, namespace: bytes) -> None:
        """Add the preconditions to a txn that joins the queue."""
        for term in self.terms:
            request.compare.append(term.encode(namespace))

    async def settle(self, client: Client, timeout: float) -> None:
        """Store or relax the queue's preconditions (``terms``), or raise if other clients use different ones."""


class Standby(Exclusive):
    """A mutex whose waiters are silent, and learn when they are among the first ``front`` contenders.

    A waiter further back watches its predecessor and the key that is ``front`` positions ahead. It cannot become second
    while both exist, so the second in the queue always knows that it is near the front.

    Attributes:
        near_front: Set once the contender is near the front, or cannot rely on those ahead of it to be.
        length: The length of the queue when it was last read.
    """

    polls = False

    def __init__(self, prefix: bytes, front: int = 1) -> None:
        super().__init__(prefix)
        self.lookback = front
        self.near_front = asyncio.Event()
        self.length = 0

    def blocker(self, before: Before, token: int) -> Blocker | None:
        found = before[0] if before else []
        self.length = found.count if isinstance(found, RangeResult) else len(found)
        ahead = list(found)[: self.lookback]
        # If `lookback` contenders are ahead and all have different leases, this contender is not near the front, so
        # watch the nearest and the furthest of them. Contenders that share a lease stall together and cannot replace
        # each other, so this contender then counts as near the front.
        if len({item.lease_id for item in ahead}) == self.lookback:
            return Blocker(ahead[0].raw_key, other_key=ahead[-1].raw_key if len(ahead) > 1 else b"")
        self.near_front.set()
        return super().blocker(before, token)

    def behind(self, count: int) -> Blocker | None:
        self.near_front.set()
        return super().behind(count)


class Candidate(Standby):
    """The rule of an election. Unlike the lock ``a``, the election ``a`` does not wait for the keys of ``a/b``."""

    def is_contender(self, item: KeyValue) -> bool:
        return is_candidate(self.prefixes[0], item.raw_key, item.lease_id)


class SizedRule(Exclusive):
    """A wait rule that depends on a size on which all clients must agree.

    Args:
        prefix: The prefix of all keys.
        size_key: The key that stores the size. None if the clients need not agree.
        what: The recipe's description, for error messages.
    """

    def __init__(self, prefix: bytes, size: int, size_key: bytes | None, what: str) -> None:
        super().__init__(prefix)
        self._size = size
        self._size_key = size_key
        self._what = what
        if size_key is not None:
            self.terms = (Value(size_key) == str(size),)

    async def settle(self, client: Client, timeout: float) -> None:
        if self._size_key is None:
            return
        try:
            await agree_on_size(client, self._size_key, self._size, self._what, timeout=timeout)
        except OutcomeUnknownError:
            # Ignore the unknown outcome, because the next attempt to join the queue shows whether the size was stored.
            pass


class Permits(SizedRule):
    """Holds when fewer than ``size`` contenders precede it."""

    announces = True

    def __init__(self, prefix: bytes, size: int, size_key: bytes | None = None, what: str = "") -> None:
        super().__init__(prefix, size, size_key, what)
        self.places = size
        self.stride = min(size, STRIDE_MAX)

    def before(self, revision: int = 0) -> list[Get]:
        return [newest(self.prefixes[0], revision, self._size + self.stride)]

    def blocker(self, before: Before, token: int) -> Blocker | None:
        (found,) = before
        if len(found) < self._size + self.stride:
            return self.behind(len(found))
        return self.following(found[self.stride - 1].raw_key)

    def following(self, key: bytes) -> Blocker:
        limit = limit_in(to_text(key))
        has_same_limit = self._size_key is not None if limit is None else limit == self._size
        if has_same_limit:
            return super().following(key)
        # A deploy has changed the limit. A contender with another limit may already be a holder, or get its turn after
        # this contender, so watching its key is useless. Until that contender has left, read the queue after every
        # release.
        return Blocker(self.prefixes[0], prefix_end(self.prefixes[0]))


class Admission(SizedRule):
    """Holds once a group that includes the contender is admitted; see :mod:`recipes.primitives.double_barrier`.

    Args:
        prefix: The prefix of all keys.
        size: The group size.
        size_key: The key that stores the size.
        what: The recipe's description, for error messages.
        groups: The key prefix of admitted groups.

    Attributes:
        group: The admitted group as a range of its members' create revisions: start exclusive, end inclusive.
    """

    reads_queue = False

    def __init__(self, prefix: bytes, size: int, size_key: bytes, what: str, groups: bytes) -> None:
        super().__init__(prefix, size, size_key, what)
        self._groups = groups
        self.group = (0, 0)

    def before(self, revision: int = 0) -> list[Get]:
        # A new contender cannot be in a group yet, so there is nothing to read. For a contender that has joined, read
        # the first group whose last member is not older than the contender.
        if not revision:
            return []
        return [Get(group_key(self._groups, revision + 1), range_end=prefix_end(self._groups), limit=1)]

    def blocker(self, before: Before, token: int) -> Blocker | None:
        group = before[0][0] if before and before[0] else None
        if group is None:
            return Blocker(group_key(self._groups, token), prefix_end(self._groups), puts=True)
        self.group = (int(group.text), int(group.raw_key[len(self._groups) :], 16))
        return None


def group_key(groups: bytes, last: int) -> bytes:
    """Return the key of the group whose last member's key was created at revision ``last``; they sort by it.

    >>> group_key(b"b/groups/", 26)
    b'b/groups/000000000000001a'
    """
    return groups + f"{last:016x}".encode()


async def agree_on_size(
    client: Client, key: bytes, size: int, what: str, extra: Sequence[Put] = (), *, timeout: float | None = None
) -> None:
    """Store the size that all clients of a name must agree on, along with ``extra``, or compare it with the stored one.

    Raises:
        SizeConflictError: a different size is stored.
    """
    result = await client.txn(
        when=[Version(key) == 0], then=[Put(key, str(size)), *extra], otherwise=[Get(key)], timeout=timeout
    )
    if not result.succeeded and (stored := result.range(0)[0].value) != str(size).encode():
        raise SizeConflictError(
            f"{what} is in use with size {stored.decode(errors='replace')}, not {size}: all clients must use "
            f"the same size; to change it, delete the key {key.decode(errors='replace')!r} while it is not in "
            "use"
        )


def newest(prefix: bytes, revision: int, limit: int) -> Get:
    """Return a read of the newest keys with their leases, newest first, created up to ``revision`` unless it is 0."""
    return Get(prefix, prefix=True, max_create_revision=revision, sort_by="create", descending=True, limit=limit)


def _created(item: KeyValue) -> int:
    return item.create_revision


# Joining a queue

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
    """The txn with which a contender joins a queue, in the cheapest form that is likely to work.

    The general form puts the contender's key unless it exists, and reads its predecessors. Three optimisations change
    what that costs, and never what it means:

    - A lock that this client last found free is probably free again. The first txn only puts the key into an empty
      queue, and reads nothing, which costs the server about half as much. A wrong guess costs one more request.
    - In a queue where this client already has many waiters, it counts the predecessors instead of sorting them.
    - The txn rarely fails, so the read that explains a failure is added only after one.

    This is a hot path, which the lock benchmarks cover. Copying a message is several times faster than building it.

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
        # No key of the queue may have a lease. Its prefix ends in "/", and "0" is the next character.
        request.compare.add(target=rpc_pb2.Compare.LEASE, key=start, range_end=start[:-1] + b"0", lease=0)
        return self._with_put(request)

    def _general(self) -> rpc_pb2.TxnRequest:
        request = rpc_pb2.TxnRequest()
        request.compare.add(target=rpc_pb2.Compare.CREATE, key=self._key, create_revision=0)
        self._rule.add_terms(request, self._namespace)
        add_queue_reads(request.success.add, self._rule, self._namespace, is_crowded=self._is_crowded)
        return self._with_put(request)

    def widen(self) -> bool:
        """After a failed txn, drop one optimisation. Return False if none is left; the response then has the key."""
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
