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
from recipes.client.retry import is_transient
from recipes.client.session import Attempts, Session
from recipes.client.txn import Put, Txn
from recipes.client.types import KeyValue
from recipes.errors import ClientError, LeaseNotFoundError, OutcomeUnknownError, SessionLostError, may_have_written
from recipes.jobs.queue.consuming.ack_batcher import AckBatcher
from recipes.jobs.queue.consuming.candidates import Candidates
from recipes.jobs.queue.consuming.claim_txn import FIRST_ATTEMPT, ClaimTxn, Won
from recipes.jobs.queue.job import Claimed, Job, QueueItem
from recipes.jobs.queue.keys import PAUSED, READY, segment_end
from recipes.jobs.queue.scan import QueueLike
from recipes.jobs.queue.store import Tries
from recipes.locks.fencing import Claim

logger = get_logger(__name__)

T = TypeVar("T")

UNIQUE_BYTES = 6
"""Random bytes in a claim's value, by which an attempt recognises its own claims."""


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
