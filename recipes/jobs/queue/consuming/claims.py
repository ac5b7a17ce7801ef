"""Claims queue items, counts their attempts, and recovers when a response is lost.

One txn acknowledges finished jobs and claims the next ones::

    the acknowledgements, guarded by their claims
    if the queue is not paused, and nothing more urgent was enqueued since the scan: the claims (see claim_txn)

A prefetched item must not lose an attempt before it starts, and one that crashes its worker must not be retried
forever. So the first time that an item is prefetched, its record is only *marked*; the job starts without a request,
and the worker's next one counts the attempt. A new record is marked as running, with no attempts. One that the producer
wrote for the headers is marked by raising its version. Any other prefetched item is counted just before it starts.

If a txn that prefetches nothing finds a record, a second txn counts the attempt before the job is delivered. A worker
counts that of a crashed job only when :mod:`recipes._core.handlers.crash_isolation` has admitted it.

A txn whose response was lost is not retried: a retry would claim other items, and the original may still arrive. The
consumer writes ``voided/<lease>``, which fences all txns based on its earlier scans, and then reads back its claims.

Cron runs, ``Once`` and consumer groups claim one key that they know beforehand. Here consumers compete for batches of
whichever items are free, and an expired claim needs no recovery because its item has stayed in place.
"""

from __future__ import annotations

import random
import secrets
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import TypeVar

from kvserver.errors import TooManyOperationsError
from kvserver.proto.rpc_pb2 import Compare, TxnRequest
from recipes._core.handlers.prefetch_policy import JOBS_MAX
from recipes._core.handlers.redelivery import is_store_full, is_too_large
from recipes._core.leases.session_share import fenced_by
from recipes._runtime.loggers import get_logger
from recipes.client.idempotent_writes import fence
from recipes.client.key_ranges import to_bytes
from recipes.client.lease_clock import now
from recipes.client.retry import is_transient
from recipes.client.session import Attempts, Session
from recipes.client.txn import Put, Txn
from recipes.client.types import KeyValue
from recipes.errors import ClientError, LeaseNotFoundError, OutcomeUnknownError, SessionLostError, may_have_written
from recipes.jobs.queue.consuming.ack_batcher import AckBatcher
from recipes.jobs.queue.consuming.claim_txn import FIRST_ATTEMPT, ClaimTxn, Won
from recipes.jobs.queue.job import Claimed, Job, QueueItem
from recipes.jobs.queue.keys import PAUSED, READY, segment_end
from recipes.jobs.queue.scan import FREE_ITEMS, QueueLike, QueueScan
from recipes.jobs.queue.store import ItemPosition, Tries
from recipes.locks.fencing import Claim

logger = get_logger(__name__)

T = TypeVar("T")

UNIQUE_BYTES = 6
"""Random bytes in a claim's value, by which an attempt recognises its own claims."""

CHOICES = 32
"""Competing consumers choose among this many leading free items."""

PREFETCH_CHOICES = 128
"""Competing consumers that prefetch choose among this many leading free items.

With fewer items, their batches would overlap, and only one consumer's claim would succeed in each round trip.
"""

LINKS_MAX = 3
CANDIDATES_MAX = 48
"""Maximum candidates per chain, and per txn, if the spares are random."""

FRESH_SECONDS = 0.02
"""Lifetime of a cached scan under contention."""

SCANNED_CLAIMS = 4
"""Without contention, a scan finds the items for this many claim txns."""

SCAN_TTL_SECONDS = 0.25
"""Lifetime of a cached scan. An item that another consumer released or lost may be skipped for this long."""

LOSSES_MAX = 2
"""A consumer that wins nothing in this many consecutive txns is crowded out."""


class Claimer:
    """Claims items from one queue. Not safe for concurrent tasks.

    Args:
        isolates: Whether the caller counts the attempts of crashed jobs itself, with :meth:`start`.

    Attributes:
        store: The queue.
        candidates: The items to try next.
    """

    def __init__(self, queue: QueueLike, owner: str, kind: type[Job], *, isolates: bool = False) -> None:
        self.store = queue._store
        self._kind = kind
        self._queue = queue
        self._client = self.store.client
        self._owner = owner
        self._base = self._client.namespace + to_bytes(self.store.base)
        self.candidates = Candidates()
        self._isolates = isolates
        self._jobs_allowed = JOBS_MAX
        self._store_is_full = False
        self._needs_chains = False

    @property
    def jobs_max(self) -> int:
        """The maximum number of jobs that the next txn may claim."""
        # Claim only one job at a time while the store is full, because its small reserve of space may not be enough for
        # more.
        return 1 if self._store_is_full else self._jobs_allowed

    async def scan(self, wanted: int, hidden: Mapping[str, int] | None = None) -> None:
        """Scan the queue for candidates for ``wanted`` jobs, except the ``hidden`` ids."""
        self.candidates.learn(await self._queue._scanner.scan(self.candidates.to_read(wanted), hidden=hidden))

    async def claim(
        self,
        session: Session,
        wanted: int,
        along: AckBatcher | None = None,
        rather: Sequence[Claimer] = (),
        slots: int = JOBS_MAX,
        on_prefetch: Callable[[ClaimTxn], None] | None = None,
    ) -> list[Job] | None:
        """Make one attempt to claim candidates. Requires at least one candidate, and must not be cancelled.

        Args:
            session: The session that holds the claims.
            wanted: The maximum number of items.
            along: Acknowledgements to send in the same request.
            rather: Claimers of higher-priority queues that were empty at their last scan.
            slots: How many of the jobs start immediately. The others are prefetched.
            on_prefetch: Called before a txn that prefetches is sent.

        Returns:
            The items in order, or None if the queue was paused or a more urgent item may have been enqueued.

        Raises:
            SessionLostError: the session was lost.
            ClientError: the request was rejected or the cluster is unreachable; nothing was claimed.
        """
        session.check()
        candidates = self.candidates
        chains = candidates.chains(wanted)
        if self._jobs_allowed == 1:
            del chains[0][1:]
        name = to_bytes(f"{self._owner} {secrets.token_hex(UNIQUE_BYTES)}")
        is_flat = (len(chains[0]) == 1 or candidates.takes_full_batches) and not self._needs_chains
        if not is_flat and len(chains) > slots:
            # Set `slots` to 0, so that every item is claimed as prefetched, even if a slot is free for it. Items with
            # headers then need no second txn to count their attempt.
            slots = 0
        claims = ClaimTxn(self.store, chains, slots, name, session.lease_id, is_flat)
        request = TxnRequest() if along is None else along.request
        carried = len(request.success)
        self._compose(request.success.add().request_txn, claims, rather)
        if on_prefetch is not None and len(chains) > slots:
            on_prefetch(claims)
        try:
            with fenced_by(session, self.store.voided_key(session.lease_id)):
                response = await self._client.rpc.kv.txn(request, timeout=Attempts(session).timeout, read_only=False)
        except ClientError as error:
            candidates.invalidate()
            self._store_is_full = is_store_full(error)
            if along is not None:
                along.failed(error)
            if may_have_written(error):
                if found := await self._recover(session, claims, error):
                    return await self._count(session, name, found)
            elif (error.message == TooManyOperationsError.message or is_too_large(error)) and self._jobs_allowed > 1:
                self._jobs_allowed //= 2
                queue = self.store.name
                logger.info("queue %r: %s; claiming %d at a time", queue, error, self.jobs_max, extra={"queue": queue})
                return []
            elif carried and not is_transient(error):
                # The request carried both acknowledgements and a claim, and either may have caused the error. Return no
                # jobs instead of raising. The two parts are then sent separately, which shows the part that fails.
                return []
            elif isinstance(error, LeaseNotFoundError):
                raise self._lease_gone(session) from None
            raise
        self._store_is_full = False
        *responses, last = response.responses[:]
        if along is not None:
            along.completed(responses)
        if not last.response_txn.succeeded:
            candidates.invalidate()
            return None
        revision = response.header.revision
        won = claims.won(last.response_txn.responses[:])
        self._needs_chains = claims.needs_chains
        candidates.record_txn(chains, {one.place for one in won}, revision)
        return await self._count(session, name, [(one, revision) for one in won])

    # The methods below build the claim txn.

    def _compose(self, txn: TxnRequest, claims: ClaimTxn, rather: Sequence[Claimer]) -> None:
        namespace = self._client.namespace
        voided = namespace + to_bytes(self.store.voided_key(claims.lease))
        txn.compare.add(key=voided, target=Compare.MOD, result=Compare.LESS, mod_revision=self.candidates.revision + 1)
        txn.compare.add(key=self._base + PAUSED.encode(), target=Compare.CREATE, create_revision=0)
        if not self.candidates.untried:
            priority = max([chain[-1].priority for chain in claims.chains])
            self._unless_put_before(txn, f"{READY}{priority:03d}/".encode())
        for other in rather:
            other._unless_put_before(txn, segment_end(READY).encode())
        claims.compose(txn)

    def _unless_put_before(self, txn: TxnRequest, end: bytes) -> None:
        """Add the condition that no item with a key before ``end`` was enqueued since the scan."""
        txn.compare.add(
            key=self._base + READY.encode(),
            range_end=self._base + end,
            target=Compare.CREATE,
            result=Compare.LESS,
            create_revision=self.candidates.revision + 1,
        )

    # The methods below process the outcome of the claim txn.

    async def _recover(self, session: Session, txn: ClaimTxn, error: ClientError) -> list[tuple[Won, int]]:
        """Return the items that a failed txn claimed, with their tokens, and fence it against claiming any later."""
        store, client = self.store, self._client
        if isinstance(error, OutcomeUnknownError):
            voided = store.voided_key(txn.lease)
            with fenced_by(session, voided):
                await self._retry_call(session, partial(client.put, voided, "", lease=session))

        def read(key: str) -> Awaitable[KeyValue | None]:
            # Use plain reads, because a full store may reject even a read-only txn.
            return self._retry_call(session, partial(client.get, key))

        claimed = []
        for number, place in ((number, place) for number, chain in enumerate(txn.chains) for place in chain):
            claim = await read(store.claim_key(place.id))
            if claim is not None and claim.value == txn.name and (item := await read(place.key)) is not None:
                token, record = claim.create_revision, await read(store.tries_key(place.id))
                is_prefetched = number >= txn.slots
                is_counted = record is not None and record.mod_revision == token and not is_prefetched
                claimed.append((Won(place, item.value, is_prefetched, None if is_counted else record), token))
        return claimed

    async def _count(self, session: Session, name: bytes, won: list[tuple[Won, int]]) -> list[Job]:
        """Write the records that the claim txn could not. Return the jobs that have attempts left, in order."""
        jobs, writes = [], []
        for (place, value, is_prefetched, record, is_record_newer), token in sorted(
            won, key=lambda one: one[0].place.priority
        ):
            claimed = Claimed(
                session, name, token, place, value, FIRST_ATTEMPT, "after start" if is_prefetched else None
            )
            remembered = self.store.recall_tries(place.key)
            if record is not None or remembered:
                stored = Tries.decode(record)
                stored = replace(stored, count=max(stored.count, remembered))
                if stored.count >= self.store.max_tries:
                    await self._dead_letter(claimed._replace(tries=stored))
                    continue
                if is_record_newer and (stored.metadata or stored.place) and not (stored.count or stored.is_settled):
                    # The producer's record was rewritten without a change, which is how a worker marks an item as
                    # prefetched. That worker may have begun an attempt, so count one unsettled attempt.
                    stored = replace(stored, running=1)
                # If no attempt was counted, ``running`` only shows that the item was prefetched, so it is not added.
                unsettled = stored.running + 1 if stored.count else 1
                tries = replace(stored, count=stored.count + 1, running=unsettled)
                claimed = claimed._replace(tries=tries, crashes=stored.running)
                is_from_producer = record is not None and record.version == 1 and not (stored.count or stored.running)
                if (is_prefetched and not is_from_producer) or (stored.running and self._isolates):
                    claimed = claimed._replace(to_count="before start")
                elif not is_prefetched:
                    writes.append(self.counting(claimed))
            jobs.append(claimed)
        if writes:
            await self._retry_call(session, partial(self._client.txn, then=writes))
        return [self._job(claimed) for claimed in jobs]

    def _job(self, claimed: Claimed) -> Job:
        place = claimed.place
        claim = Claim(self._client, self.store.claim_key(place.id), claimed.token)
        item = QueueItem._of(place.id, claimed.value, place.priority, claimed.tries)
        return self._kind(self._queue, claim, claimed.session, place, item, claimed)

    async def start(self, claimed: Claimed) -> bool:
        """Count the attempt of a job that is about to run. Return whether its claim still exists."""
        txn = self.counting(claimed)
        return bool(await self._retry_call(claimed.session, partial(self._client.txn, txn.when, txn.then)))

    def counting(self, claimed: Claimed) -> Txn:
        """Return the txn that stores an item's attempt record while it is claimed."""
        store, item_id = self.store, claimed.place.id
        guard = fence(self._client, store.claim_key(item_id), claimed.token)
        return Txn([guard], [Put(store.tries_key(item_id), claimed.tries.encode())])

    async def release(self, session: Session, txn: Txn) -> None:
        """Send a txn that releases prefetched items."""
        await self._retry_call(session, partial(self._client.txn, then=txn.then))
        self.candidates.invalidate()

    async def _dead_letter(self, claimed: Claimed) -> None:
        """Dead-letter an item that has no attempts left because its consumers died."""
        error, died = claimed.tries.error, "its consumers died or lost their sessions"
        if error and claimed.tries.running:
            error = f"{died}; before that: {error}"
        elif not (error or claimed.tries.running):
            error = f"no error was recorded: the store was full, or {died}"
        try:
            await self._job(claimed).reject(error or died)
        except SessionLostError:
            # Raise only if the whole session is lost. Otherwise just this claim was deleted, and the others are still
            # held.
            claimed.session.check()
        except ClientError:
            await claimed.session.close()
            raise

    async def _retry_call(self, session: Session, call: Callable[..., Awaitable[T]]) -> T:
        """Retry ``call(timeout=)`` until it succeeds. On a permanent error, close the session to release its claims."""
        attempts = Attempts(session, f"queue {self.store.name!r}", extra={"queue": self.store.name})
        while True:
            session.check()
            try:
                return await call(timeout=attempts.timeout)
            except LeaseNotFoundError:
                raise self._lease_gone(session) from None
            except ClientError as error:
                if not is_transient(error):
                    await session.close()
                    raise
                await attempts.backoff(error)

    def _lease_gone(self, session: Session) -> SessionLostError:
        session.probe()
        return SessionLostError(f"queue {self.store.name!r}: the consumer's lease expired or was revoked")


class Candidates:
    """Items that were free at the consumer's last scan. They are not reserved.

    A consumer without competitors takes the items of its last scan in order. Under contention, it scans more often, and
    gives each wanted job a *chain* of candidates, of which the server claims the first free one. A chain starts at the
    head of the queue, and continues at random so that consumers that have made the same scan do not collide again.

    Random spares would leave gaps that break up full batches. So a consumer whose jobs are quick enough for those has
    the next batch as its spares, which lets two of them win at the same time. One that keeps losing is crowded out.

    Attributes:
        free: The items, in delivery order.
        revision: The revision of the scan.
        untried: Whether no claim was attempted since the scan.
        prefetch: The size that the consumer's buffer has, or is growing to.
    """

    def __init__(self) -> None:
        self.free: list[ItemPosition] = []
        self.revision = 0
        self.untried = False
        self.prefetch = 0
        self._unlisted = 0
        self._until = 0.0
        self._is_contended = False
        self._won_at = 0  # the revision of this consumer's last claims
        self._losses = 0
        # Until this time, assume that other consumers compete for the queue. A single scan that finds no claims of
        # other consumers proves nothing, because a scan does not show claims that are in flight.
        self._shared_until = 0.0

    @property
    def backlog(self) -> int:
        """An estimate of the number of free items in the queue."""
        return len(self.free) + self._unlisted

    @property
    def takes_full_batches(self) -> bool:
        """Whether the consumer's buffer has room for the largest claim, or soon will."""
        return self.prefetch >= JOBS_MAX

    @property
    def crowded(self) -> bool:
        """Whether the consumer should stop competing, because it keeps losing to the others."""
        return self._is_contended and self._losses >= LOSSES_MAX and self._unlisted > 0

    @property
    def _batches(self) -> int:
        """The number of consecutive batches that a claim tries."""
        return 2 if self.takes_full_batches and now() < self._shared_until else 1

    @property
    def _has_random_spares(self) -> bool:
        return self._is_contended and not self.takes_full_batches

    def suffice(self, wanted: int) -> bool:
        """Return whether ``wanted`` jobs can be claimed without another scan."""
        needed = wanted * self._batches if self._unlisted and not self.untried else 1
        return now() < self._until and len(self.free) >= needed

    def to_read(self, wanted: int) -> int:
        """Return how many free items the next scan should find."""
        return self._choices(wanted) if self._has_random_spares else max(FREE_ITEMS, SCANNED_CLAIMS * wanted)

    def _choices(self, wanted: int) -> int:
        return PREFETCH_CHOICES if self.prefetch and 2 * wanted <= CANDIDATES_MAX else CHOICES

    def learn(self, scan: QueueScan) -> None:
        """Replace the candidates with the result of a scan."""
        if self.crowded:
            self._losses = 0
        self.free = scan.free[:]
        self.revision = scan.revision
        self.untried = True
        self._unlisted = scan.unlisted
        self._is_contended = scan.claimed_at > self._won_at
        if self._is_contended:
            self._shared_until = scan.at + SCAN_TTL_SECONDS
        seconds = FRESH_SECONDS if self._is_contended else SCAN_TTL_SECONDS
        self._until = scan.at + min(seconds, scan.due_seconds or seconds)

    def invalidate(self) -> None:
        """Force a scan before the next claim."""
        self._until = 0.0

    def chains(self, wanted: int) -> list[list[ItemPosition]]:
        """Return one chain per wanted job, while items last. No id appears twice."""
        chosen = self.free[:wanted]
        if self._has_random_spares:
            rest = self.free[wanted : self._choices(wanted)]
            links = min(LINKS_MAX, CANDIDATES_MAX // wanted)
            # Choose the random spares only among the candidates with the most urgent remaining priority. Otherwise a
            # spare could be claimed while a more urgent item stays free.
            spares = [place for place in rest if place.priority == rest[0].priority]
            chosen += sorted(random.sample(spares, min(len(spares), wanted * (links - 1))))
        else:
            rest = self.free[wanted : wanted * self._batches]
            chosen += [place for place in rest if place.priority == chosen[0].priority]
        if len({place.id for place in chosen}) < len(chosen):
            chosen = [*reversed({place.id: place for place in reversed(chosen)}.values())]
        return [chosen[start::wanted] for start in range(min(wanted, len(chosen)))]

    def record_txn(self, chains: list[list[ItemPosition]], won: set[ItemPosition], revision: int) -> None:
        """Record which items a txn has claimed."""
        del self.free[: len(chains)]
        self._losses = 0 if won else self._losses + 1
        if won:
            self._won_at = revision
        self.untried = False
        if len(won) < len(chains) or (self._has_random_spares and len(chains) > 1):
            self.invalidate()
        elif len(chains[0]) > 1:
            # The txn skips a whole batch if its first item is taken, but the batch's other items may still be free.
            # Drop the candidates of lower priorities, so that none of them overtakes those items before the next scan.
            priority = chains[0][0].priority
            self.free = [place for place in self.free if place not in won and place.priority == priority]
