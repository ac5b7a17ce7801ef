"""The txn that claims queue items, and recovery when its response is lost.

One txn acknowledges finished jobs and claims the next ones::

    the acknowledgements, each guarded by its own claim
    if nothing more urgent was enqueued since the scan:
        for each job wanted:
            if the first candidate exists and is unclaimed: claim it, read it, count its first attempt
            else if the second one is: ...
    under contention: read which other candidates are still free

For an item that is redelivered or has headers, a second txn counts the attempt before the job is delivered. A suspect
(:mod:`recipes._core.crash_isolation`) may have to wait for its turn, and its attempt is counted only then.

A txn whose response was lost is not retried: a retry would claim other items, and the original may still arrive. The
consumer writes ``voided/<lease>``, which fences all txns based on its earlier scans, and then reads back its claims.
"""

from __future__ import annotations

import secrets
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Protocol, TypeVar

from kvserver.errors import TooManyOperationsError
from kvserver.proto.rpc_pb2 import Compare, ResponseOp, TxnRequest
from recipes._base.log_fields import logger_with_fields
from recipes._core.redelivery import is_too_large
from recipes.client.idempotent_writes import fence
from recipes.client.key_ranges import to_bytes
from recipes.client.retry import is_transient
from recipes.client.session import ATTEMPT_SECONDS_MIN, Attempts, Session
from recipes.client.txn import Get, Put, Txn
from recipes.client.types import KeyValue, RangeResult
from recipes.errors import (
    NO_SPACE_TEXT,
    ClientError,
    LeaseNotFoundError,
    OutcomeUnknownError,
    SessionLostError,
    may_have_written,
)
from recipes.jobs.queue.candidates import Candidates
from recipes.jobs.queue.job import Claim, Job, QueueItem
from recipes.jobs.queue.keys import CLAIMS, READY, TRIES, id_in, segment_end
from recipes.jobs.queue.scan import QueueLike, QueueScanner, keys_of
from recipes.jobs.queue.store import ItemPosition, QueueStore, Tries

logger = logger_with_fields("recipes.queue.claims")

T = TypeVar("T")

JOBS_MAX = 32
"""Maximum jobs claimed, and acknowledged, per txn. With nesting, this uses 80 of etcd's 128 operations."""

CONTESTED_JOBS_MAX = 8
"""The limit under contention: a small txn loses less, and the first slots work while the others are filled."""

UNIQUE_BYTES = 6
"""Random bytes in a claim's value, by which an attempt recognises its own claims."""

_FIRST_TRY = Tries(1, running=True)
_FIRST_TRY_RECORD = _FIRST_TRY.encode().encode()
_BLANK_RECORD = Tries().encode().encode()


@dataclass(slots=True)
class Claimed:
    """A claimed item.

    Attributes:
        place: The item's position in the queue.
        value: The payload.
        token: The create revision of the claim.
        tries: The item's attempt record.
        counted: Whether the record includes this attempt.
        is_suspect: Whether the item's previous consumer died.
    """

    place: ItemPosition
    value: bytes
    token: int
    tries: Tries
    counted: bool
    is_suspect: bool = False

    def job(self, kind: type[Job], queue: QueueLike, session: Session) -> Job:
        """Return the job for this item."""
        place, tries = self.place, self.tries
        claim = Claim(session.client, queue._store.claim_key(place.id), self.token)
        job = kind(queue, claim, session, place, QueueItem._of(place.id, self.value, place.priority, tries))
        job._is_suspect = self.is_suspect
        return job


class Piggyback(Protocol):
    """Txns that are sent in the same request as a claim, with callbacks for their outcome."""

    txns: list[Txn]

    def completed(self, succeeded: Sequence[bool]) -> None:
        """Handle the response: ``succeeded`` has one entry per txn."""
        ...

    def failed(self, error: ClientError) -> None:
        """Handle a failure of the whole request, which another txn may have caused."""
        ...


class Claimer:
    """Claims items from one queue. Not safe for concurrent tasks.

    Attributes:
        candidates: The items to try next.
        isolates: Whether the caller counts the attempts of suspects itself, with :meth:`start`.
    """

    def __init__(self, store: QueueStore, scanner: QueueScanner, owner: str) -> None:
        self._store = store
        self._scanner = scanner
        self._client = store.client
        self._owner = owner
        self._base = store.client.namespace + to_bytes(store.base)
        self.candidates = Candidates()
        self.isolates = False
        self._jobs_allowed = JOBS_MAX
        self._store_is_full = False

    @property
    def jobs_max(self) -> int:
        """The maximum number of jobs that the next txn may claim."""
        if self._store_is_full:  # the quota reserve may have room for one claim, but not for many
            return 1
        return min(self._jobs_allowed, CONTESTED_JOBS_MAX) if self.candidates.is_contended else self._jobs_allowed

    async def scan(self, wanted: int) -> None:
        """Scan the queue for candidates for ``wanted`` jobs."""
        self.candidates.learn(await self._scanner.scan(self.candidates.to_read(wanted)))

    async def claim(
        self, session: Session, wanted: int, along: Piggyback | None = None, rather: Sequence[Claimer] = ()
    ) -> list[Claimed] | None:
        """Make one attempt to claim candidates. Requires at least one candidate, and must not be cancelled.

        Args:
            session: The session that holds the claims.
            wanted: The maximum number of items.
            along: Other txns to send in the same request.
            rather: Claimers of higher-priority queues that were empty at their last scan.

        Returns:
            The items in order, with their attempts counted, or None if a more urgent item may have been enqueued.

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
        carried = along.txns if along else []
        near = candidates.near(wanted)
        checks = self._contention_reads(near, candidates.to_check(wanted)) if candidates.is_contended else []
        request = Txn(then=[*carried, *checks]).message(self._client.namespace)
        self._compose(request.success.add().request_txn, chains, name, session, rather)
        candidates.sent()
        try:
            response = await self._client.rpc.kv.txn(request, timeout=self._timeout(session), read_only=False)
        except ClientError as error:
            candidates.invalidate()
            self._store_is_full = error.message == NO_SPACE_TEXT
            if along:
                along.failed(error)
            if may_have_written(error):
                if found := await self._recover(session, chains, name, error):
                    return await self._count(session, found)
            elif (error.message == TooManyOperationsError.message or is_too_large(error)) and self._jobs_allowed > 1:
                self._jobs_allowed //= 2
                logger.info(
                    "queue %r: %s; claiming %d at a time",
                    self._store.name,
                    error,
                    self._jobs_allowed,
                    extra={"queue": self._store.name},
                )
                return []
            elif carried and not is_transient(error):
                return []  # the next txn shows which part caused the error
            elif isinstance(error, LeaseNotFoundError):
                raise self._lease_gone(session) from None
            raise
        self._store_is_full = False
        *responses, last = response.responses[:]
        if along:
            along.completed([response.response_txn.succeeded for response in responses[: len(carried)]])
        if not last.response_txn.succeeded:
            candidates.invalidate()
            return None
        revision = response.header.revision
        taken, gone = self._parse(near, checks[-1], responses[len(carried) :]) if checks else (set(), set())
        claimed = self._won(chains, last.response_txn.responses[:], revision, gone)
        candidates.record_txn(near, taken, gone, len(claimed), revision)
        return await self._count(session, claimed)

    def _timeout(self, session: Session) -> float:
        return max(ATTEMPT_SECONDS_MIN, min(self._client._core.config.timeout_seconds, session.remaining))

    # Request and response. Hot path: messages are built in place, because nested Txns are copied at each level.

    def _compose(
        self,
        txn: TxnRequest,
        chains: list[list[ItemPosition]],
        name: bytes,
        session: Session,
        rather: Sequence[Claimer],
    ) -> None:
        namespace, lease = self._client.namespace, session.lease_id
        voided = namespace + to_bytes(self._store.voided_key(lease))
        txn.compare.add(key=voided, target=Compare.MOD, result=Compare.LESS, mod_revision=self.candidates.revision + 1)
        if not self.candidates.untried:
            self._unless_put_before(txn, f"{READY}{max(chain[-1].priority for chain in chains):03d}/".encode())
        for other in rather:
            other._unless_put_before(txn, segment_end(READY).encode())
        for chain in chains:
            branch = txn.success
            for place in chain:
                link = branch.add().request_txn
                self._compose_link(link, place, name, lease)
                branch = link.failure
        if bookmark := self._scanner.to_share():
            txn.success.append(Put(self._store.bookmark_key, bookmark.encode(), lease=lease).encode(namespace))

    def _unless_put_before(self, txn: TxnRequest, end: bytes) -> None:
        """Add the condition that no item with a key before ``end`` was enqueued since the scan."""
        txn.compare.add(
            key=self._base + READY.encode(),
            range_end=self._base + end,
            target=Compare.CREATE,
            result=Compare.LESS,
            create_revision=self.candidates.revision + 1,
        )

    def _compose_link(self, link: TxnRequest, place: ItemPosition, name: bytes, lease: int) -> None:
        key, item_id = self._client.namespace + to_bytes(place.key), to_bytes(place.id)
        claim, tries = self._base + CLAIMS.encode() + item_id, self._base + TRIES.encode() + item_id
        when, then = link.compare.add, link.success.add
        when(key=claim, target=Compare.CREATE, create_revision=0)
        when(key=key, target=Compare.CREATE, create_revision=place.create_revision)
        then().request_range.key = key
        then(request_put={"key": claim, "value": name, "lease": lease})
        count = then().request_txn
        # A value comparison is false for a missing key, so only a missing or blank record is overwritten. A missing one
        # must be created here: a full store admits a new permanent key only beside a leased one.
        count.compare.add(key=tries, target=Compare.VALUE, result=Compare.NOT_EQUAL, value=_BLANK_RECORD)
        count.success.add().request_range.key = tries
        count.failure.add(request_put={"key": tries, "value": _FIRST_TRY_RECORD})

    def _won(
        self, chains: list[list[ItemPosition]], responses: list[ResponseOp], token: int, tried: set[str]
    ) -> list[Claimed]:
        """Return the items that the chains claimed, and add the id of every attempted candidate to ``tried``."""
        claimed = []
        for chain, response in zip(chains, responses, strict=False):
            inner = [response]
            for place in chain:
                tried.add(place.id)
                link = inner[0].response_txn
                inner = link.responses[:]
                if link.succeeded:
                    count, tries = inner[2].response_txn, _FIRST_TRY
                    if count.succeeded:
                        tries = Tries.decode(self._range(count.responses[0]).first)
                    value = inner[0].response_range.kvs[0].value
                    claimed.append(Claimed(place, value, token, tries, not count.succeeded))
                    break
        return claimed

    def _contention_reads(self, near: list[ItemPosition], to_check: int) -> list[Get]:
        """Return the reads that show which candidates other consumers have claimed and, optionally, finished."""
        ids = sorted([place.id for place in near])
        first, last = self._store.claim_key(ids[0]), self._store.claim_key(ids[-1])
        reads = [Get(first, range_end=last + "\0", keys_only=True, min_mod_revision=self.candidates.heard_revision + 1)]
        if to_check:
            keys = sorted([place.key for place in near if place.undelayed == near[0].undelayed])
            reads.append(Get(keys[0], range_end=keys[-1] + "\0", keys_only=True, limit=to_check))
        return reads

    def _parse(self, near: list[ItemPosition], listing: Get, responses: list[ResponseOp]) -> tuple[set[str], set[str]]:
        """Return the ids that the contention reads show as claimed, and the candidate ids that they show as deleted."""
        claimed = set(map(id_in, keys_of(self._range(responses[0]))))
        if len(responses) == 1:
            return claimed, set()
        items = self._range(responses[1])
        there = keys_of(items)
        start, end = str(listing.key), max(there) if items.more else str(listing.range_end)
        return claimed, {place.id for place in near if start <= place.key < end and place.key not in there}

    def _range(self, response: ResponseOp) -> RangeResult:
        return RangeResult(response.response_range, len(self._client.namespace))

    # after the txn

    async def _recover(
        self, session: Session, chains: list[list[ItemPosition]], name: bytes, error: ClientError
    ) -> list[Claimed]:
        """Return the items claimed by a txn that failed with ``error``, and fence it against claiming any later."""
        store, client = self._store, self._client
        if isinstance(error, OutcomeUnknownError):
            await self._retry_call(session, partial(client.put, store.voided_key(session.lease_id), "", lease=session))

        def read(key: str) -> Awaitable[KeyValue | None]:  # a full store may reject even read-only txns
            return self._retry_call(session, partial(client.get, key))

        claimed = []
        for place in (place for chain in chains for place in chain):
            claim = await read(store.claim_key(place.id))
            if claim is not None and claim.value == name and (item := await read(place.key)) is not None:
                token, tries = claim.create_revision, Tries.decode(await read(store.tries_key(place.id)))
                claimed.append(Claimed(place, item.value, token, tries, tries.mod_revision == token))
        return claimed

    async def _count(self, session: Session, claimed: list[Claimed]) -> list[Claimed]:
        """Count the attempts that the claim txn did not. Return the items that have not exceeded ``max_tries``."""
        store = self._store
        left, counts = [], []
        for one in sorted(claimed, key=lambda one: one.place):
            if not one.counted:
                if one.tries.count >= store.max_tries:
                    await self._dead_letter(session, one)
                    continue
                one.is_suspect = one.tries.running
                one.tries, one.counted = replace(one.tries, count=one.tries.count + 1, running=True), True
                if not (one.is_suspect and self.isolates):
                    counts.append(self._counting(one))
            left.append(one)
        if counts:
            await self._retry_call(session, partial(self._client.txn, then=counts))
        return left

    async def start(self, session: Session, suspect: Claimed) -> bool:
        """Count the attempt of a suspect that is about to run. Return whether its claim still exists."""
        txn = self._counting(suspect)
        return bool(await self._retry_call(session, partial(self._client.txn, txn.when, txn.then)))

    def _counting(self, claimed: Claimed) -> Txn:
        store, item_id = self._store, claimed.place.id
        guard = fence(self._client, store.claim_key(item_id), claimed.token)
        return Txn([guard], [Put(store.tries_key(item_id), claimed.tries.encode())])

    async def _dead_letter(self, session: Session, claimed: Claimed) -> None:
        """Dead-letter an item that has no attempts left because its consumers died."""
        error, died = claimed.tries.error, "its consumers died or lost their sessions"
        if error and claimed.tries.running:
            error = f"{died}; before that: {error}"
        try:
            await claimed.job(Job, self, session).reject(error or died)
        except SessionLostError:
            session.check()  # otherwise only this claim was deleted, and the others are still held
        except ClientError:
            await session.close()
            raise

    async def _retry_call(self, session: Session, call: Callable[..., Awaitable[T]]) -> T:
        """Retry ``call(timeout=)`` until it succeeds. On a permanent error, close the session to release its claims."""
        attempts = Attempts(session, f"queue {self._store.name!r}", extra={"queue": self._store.name})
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
        return SessionLostError(f"queue {self._store.name!r}: the consumer's lease expired or was revoked")
