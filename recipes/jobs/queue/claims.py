"""The txn that claims items of a queue, and what follows when its answer is lost.

One txn acknowledges finished jobs and claims the next ones::

    the acknowledgements, each under the guard of its own claim
    if nothing more urgent was put since the look:
        for each job wanted:
            if the first candidate is there and has no claim: claim it, read it, count its first try
            else if the second one is: ...
    with rivals: read which of the other candidates are still free

An item that was tried before has its try counted by a second txn, before anybody gets the job. A suspect
(:mod:`recipes._core.crash_isolation`) may have to wait for its turn, and its try is counted only then.

A txn whose answer was lost is not repeated, since it would claim other items, and it may arrive yet. The consumer
writes the key ``voided/<lease>``, after which no txn of its earlier looks claims anything, and then reads what is its.
"""

from __future__ import annotations

import logging
import secrets
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Protocol, TypeVar

from kvserver.errors import TooManyOperationsError
from kvserver.proto.rpc_pb2 import Compare, ResponseOp, TxnRequest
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
from recipes.jobs.queue.scan import Head, QueueLike, keys_of
from recipes.jobs.queue.store import ItemPosition, QueueStore, Tries

logger = logging.getLogger("recipes.queue.claims")

T = TypeVar("T")

JOBS_MAX = 32
"""Jobs claimed by one txn, and jobs acknowledged by it: with the nesting, 80 of the 128 operations that etcd allows."""

CONTESTED_JOBS_MAX = 8
"""The same among rivals: a small txn loses less, and the first slots work while the others are filled."""

UNIQUE_BYTES = 6
"""Random bytes in a claim's value: an attempt recognises itself."""

_FIRST_TRY = Tries(1, running=True)
_FIRST_TRY_RECORD = _FIRST_TRY.encode().encode()


@dataclass(slots=True)
class Claimed:
    """An item that was claimed.

    Attributes:
        place: Where it stands.
        value: What was put.
        token: The create revision of the claim.
        tries: Its record.
        counted: Whether that includes this try.
        is_suspect: Whether its previous consumer died.
    """

    place: ItemPosition
    value: bytes
    token: int
    tries: Tries
    counted: bool
    is_suspect: bool = False

    def job(self, kind: type[Job], queue: QueueLike, session: Session) -> Job:
        """Return the job with which the item is settled."""
        place, tries = self.place, self.tries
        claim = Claim(session.client, queue._store.claim_key(place.id), self.token)
        job = kind(
            queue, claim, session, place, QueueItem(place.id, self.value, place.priority, tries.count, tries.error)
        )
        job._is_suspect = self.is_suspect
        return job


class Along(Protocol):
    """Txns that are sent along with a claim; told of their outcome as soon as there is one."""

    txns: list[Txn]

    def answered(self, succeeded: Sequence[bool]) -> None:
        """Take note of whose conditions held."""
        ...

    def failed(self, error: ClientError) -> None:
        """Take note that the whole request failed, perhaps for another's fault."""
        ...


class Claimer:
    """Claims items of one queue, for one task at a time.

    Attributes:
        candidates: What it tries next.
        isolates: Whether the caller counts the tries of suspects itself, with :meth:`start`.
    """

    def __init__(self, store: QueueStore, head: Head, owner: str) -> None:
        self._store = store
        self._head = head
        self._client = store.client
        self._owner = owner
        self._base = store.client.namespace + to_bytes(store.base)
        self.candidates = Candidates()
        self.isolates = False
        self._jobs_allowed = JOBS_MAX
        self._store_is_full = False

    @property
    def jobs_max(self) -> int:
        """How many jobs the next txn may claim."""
        if self._store_is_full:  # its reserve may have room for one claim, but not for many
            return 1
        return min(self._jobs_allowed, CONTESTED_JOBS_MAX) if self.candidates.has_rivals else self._jobs_allowed

    async def look(self, wanted: int) -> None:
        """Find candidates for so many jobs."""
        self.candidates.learn(await self._head.look(self.candidates.to_read(wanted)))

    async def claim(
        self, session: Session, wanted: int, along: Along | None = None, rather: Sequence[Claimer] = ()
    ) -> list[Claimed] | None:
        """Try once to claim some of the candidates, of which there must be one. Not to be cancelled.

        Args:
            session: What keeps the claims.
            wanted: How many, at most.
            along: What else to do in the same txn.
            rather: The claimers of queues that go first, and had nothing at their last look.

        Returns:
            The items in their order, with their tries counted; None if something more urgent may have been put.

        Raises:
            SessionLostError: the session ended.
            ClientError: the servers refused, or could not be reached; nothing was claimed.
        """
        session.check()
        candidates = self.candidates
        chains = candidates.chains(wanted)
        if self._jobs_allowed == 1:
            del chains[0][1:]
        name = to_bytes(f"{self._owner} {secrets.token_hex(UNIQUE_BYTES)}")
        carried = along.txns if along else []
        near = candidates.near(wanted)
        glance = self._glance(near, candidates.to_check(wanted)) if candidates.has_rivals else []
        request = Txn(then=[*carried, *glance]).message(self._client.namespace)
        self._compose(request.success.add().request_txn, chains, name, session, rather)
        candidates.sent()
        try:
            response = await self._client.rpc.kv.txn(request, timeout=self._timeout(session), read_only=False)
        except ClientError as error:
            candidates.doubt()
            self._store_is_full = error.message == NO_SPACE_TEXT
            if along:
                along.failed(error)
            if may_have_written(error):
                if found := await self._recover(session, chains, name, error):
                    return await self._count(session, found)
            elif (error.message == TooManyOperationsError.message or is_too_large(error)) and self._jobs_allowed > 1:
                self._jobs_allowed //= 2
                logger.info("queue %r: %s; claiming %d at a time", self._store.name, error, self._jobs_allowed)
                return []
            elif carried and not is_transient(error):
                return []  # the next txn shows whose fault it was
            elif isinstance(error, LeaseNotFoundError):
                raise self._lease_gone(session) from None
            raise
        self._store_is_full = False
        *answers, last = response.responses[:]
        if along:
            along.answered([answer.response_txn.succeeded for answer in answers[: len(carried)]])
        if not last.response_txn.succeeded:
            candidates.doubt()
            return None
        revision = response.header.revision
        taken, gone = self._news(near, glance[-1], answers[len(carried) :]) if glance else (set(), set())
        claimed = self._won(chains, last.response_txn.responses[:], revision, gone)
        candidates.strike(near, taken, gone, len(claimed), revision)
        return await self._count(session, claimed)

    def _timeout(self, session: Session) -> float:
        return max(ATTEMPT_SECONDS_MIN, min(self._client._core.config.timeout_seconds, session.remaining))

    # The request and its answer. Hot: messages are filled in place; nested Txns would be copied at each level.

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
        if bookmark := self._head.to_share():
            txn.success.append(Put(self._store.bookmark_key, bookmark.encode(), lease=lease).encode(namespace))

    def _unless_put_before(self, txn: TxnRequest, end: bytes) -> None:
        """Add the condition that no item with a key before ``end`` was put since the look."""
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
        # A record that came with a ready item says "no tries"; one that came with a delayed item may be of a failure.
        newest = place.create_revision if place.undelayed else 0
        count.compare.add(key=tries, target=Compare.MOD, result=Compare.LESS, mod_revision=newest + 1)
        count.success.add(request_put={"key": tries, "value": _FIRST_TRY_RECORD})
        count.failure.add().request_range.key = tries

    def _won(
        self, chains: list[list[ItemPosition]], answers: list[ResponseOp], token: int, tried: set[str]
    ) -> list[Claimed]:
        """Return what the chains claimed; add the ids of all candidates that they came to to ``tried``."""
        claimed = []
        for chain, answer in zip(chains, answers, strict=False):
            inner = [answer]
            for place in chain:
                tried.add(place.id)
                link = inner[0].response_txn
                inner = link.responses[:]
                if link.succeeded:
                    count, tries = inner[2].response_txn, _FIRST_TRY
                    if not count.succeeded:
                        tries = Tries.decode(self._range(count.responses[0]).first)
                    claimed.append(Claimed(place, inner[0].response_range.kvs[0].value, token, tries, count.succeeded))
                    break
        return claimed

    def _glance(self, near: list[ItemPosition], to_check: int) -> list[Get]:
        """Return the reads that show which of these candidates rivals have claimed, and perhaps which are finished."""
        ids = sorted([place.id for place in near])
        first, last = self._store.claim_key(ids[0]), self._store.claim_key(ids[-1])
        reads = [Get(first, range_end=last + "\0", keys_only=True, min_mod_revision=self.candidates.heard_revision + 1)]
        if to_check:
            keys = sorted([place.key for place in near if place.undelayed == near[0].undelayed])
            reads.append(Get(keys[0], range_end=keys[-1] + "\0", keys_only=True, limit=to_check))
        return reads

    def _news(self, near: list[ItemPosition], listing: Get, answers: list[ResponseOp]) -> tuple[set[str], set[str]]:
        """Return the ids that a glance showed to be claimed, and those of candidates that it showed to be gone."""
        claimed = set(map(id_in, keys_of(self._range(answers[0]))))
        if len(answers) == 1:
            return claimed, set()
        items = self._range(answers[1])
        there = keys_of(items)
        start, end = str(listing.key), max(there) if items.more else str(listing.range_end)
        return claimed, {place.id for place in near if start <= place.key < end and place.key not in there}

    def _range(self, answer: ResponseOp) -> RangeResult:
        return RangeResult(answer.response_range, len(self._client.namespace))

    # afterwards

    async def _recover(
        self, session: Session, chains: list[list[ItemPosition]], name: bytes, error: ClientError
    ) -> list[Claimed]:
        """Return what a txn has claimed that ended with this error, and see that it claims nothing later."""
        store, client = self._store, self._client
        if isinstance(error, OutcomeUnknownError):
            await self._persist(session, partial(client.put, store.voided_key(session.lease_id), "", lease=session))

        def read(key: str) -> Awaitable[KeyValue | None]:  # a store without room may refuse txns that only read, too
            return self._persist(session, partial(client.get, key))

        claimed = []
        for place in (place for chain in chains for place in chain):
            claim = await read(store.claim_key(place.id))
            if claim is not None and claim.value == name and (item := await read(place.key)) is not None:
                token, tries = claim.create_revision, Tries.decode(await read(store.tries_key(place.id)))
                claimed.append(Claimed(place, item.value, token, tries, tries.mod_revision == token))
        return claimed

    async def _count(self, session: Session, claimed: list[Claimed]) -> list[Claimed]:
        """Count the tries that the claim has not; return the items without those that were tried often enough."""
        store = self._store
        left, counts = [], []
        for one in sorted(claimed, key=lambda one: one.place):
            if not one.counted:
                if one.tries.count >= store.max_tries:
                    await self._give_up(session, one)
                    continue
                one.is_suspect = one.tries.running
                one.tries, one.counted = replace(one.tries, count=one.tries.count + 1, running=True), True
                if not (one.is_suspect and self.isolates):
                    counts.append(self._counting(one))
            left.append(one)
        if counts:
            await self._persist(session, partial(self._client.txn, then=counts))
        return left

    async def start(self, session: Session, suspect: Claimed) -> bool:
        """Count the try of a suspect whose turn has come; return whether its claim still exists."""
        txn = self._counting(suspect)
        return bool(await self._persist(session, partial(self._client.txn, txn.when, txn.then)))

    def _counting(self, claimed: Claimed) -> Txn:
        store, item_id = self._store, claimed.place.id
        guard = fence(self._client, store.claim_key(item_id), claimed.token)
        return Txn([guard], [Put(store.tries_key(item_id), claimed.tries.encode())])

    async def _give_up(self, session: Session, claimed: Claimed) -> None:
        """Make a dead letter of an item whose consumers all vanished."""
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

    async def _persist(self, session: Session, call: Callable[..., Awaitable[T]]) -> T:
        """Repeat ``call(timeout=)`` until it is answered. If it is refused, end the session, and so its claims."""
        attempts = Attempts(session, f"queue {self._store.name!r}")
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
