"""A job: an item of a queue that a consumer has, until it is acknowledged or given back.

Each change of a job is one txn under the guard of its claim, so that a consumer which lost the job changes nothing. ::

    free --(claim)--> claimed --ack--> gone
                      claimed --nack--> free, delayed, or dead after the last try
                      claimed --reject--> dead
                      claimed --release--> free, and the try does not count
                      claimed --(session lost)--> free; a late ack is refused
"""

from __future__ import annotations

import json
import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import timedelta
from types import TracebackType
from typing import Self, overload

from recipes._base.arguments import duration
from recipes._base.lifecycle import any_thread
from recipes._base.models import Model, parse_model
from recipes._parts.body import Body
from recipes._parts.holding import Held
from recipes.client.client import Client
from recipes.client.clock import SessionState
from recipes.client.in_time import closing, opening
from recipes.client.keys import to_bytes
from recipes.client.retry import is_transient
from recipes.client.safe_writes import fence, shielded
from recipes.client.txn import Compare, Delete, Operation, Put, Txn
from recipes.client.types import Json
from recipes.errors import (
    ClientError,
    LeaseNotFoundError,
    NotHeldError,
    OutcomeUnknownError,
    SessionLostError,
    may_have_written,
)
from recipes.queue.head import QueueLike
from recipes.queue.store import ItemPosition, Tries
from recipes.session import Attempts, Session

logger = logging.getLogger(__name__)

DELAY_SECONDS_MAX = 10 * 365 * 86_400.0
"""The longest delay; a longer one is a mistake in the unit."""

RETRY_FACTOR = 4
"""After each failure the next try of an item waits so many times as long."""

RETRY_SECONDS_MAX = 3600.0
"""The longest pause before a next try."""

_ACKNOWLEDGED = "acknowledged"


def retry_seconds(first: float, tries: int) -> float:
    """Return how long an item waits after so many failures.

    >>> [retry_seconds(5, tries) for tries in (1, 2, 3, 4, 9)]
    [5, 20, 80, 320, 3600.0]
    """
    factor: int = RETRY_FACTOR ** min(tries - 1, 16)
    return min(first * factor, max(first, RETRY_SECONDS_MAX))


@dataclass(frozen=True, slots=True)
class QueueItem:
    """An item of a queue.

    Attributes:
        id: Unique within the queue.
        value: What was put.
        priority: Smaller ones go first.
        tries: How often it was handed out.
        error: What went wrong last, empty when nothing is known to have.
    """

    id: str
    value: bytes
    priority: int
    tries: int = 0
    error: str = ""

    @property
    def text(self) -> str:
        """The value as UTF-8 text."""
        return self.value.decode()

    @overload
    def json(self) -> Json: ...

    @overload
    def json(self, model: type[Model]) -> Model: ...

    def json(self, model: type[Model] | None = None) -> Json | Model:
        """Return the value parsed as JSON.

        Args:
            model: A pydantic model or a dataclass, to get one of these instead of dicts and lists.

        Raises:
            ValueError: the value is no JSON, or does not fit the model.
        """
        if model is not None:
            return parse_model(self.value, model)
        parsed: Json = json.loads(self.value)
        return parsed


class Claim:
    """The key that says who works on an item: the :class:`~recipes._parts.holding.HeldKey` of a job."""

    def __init__(self, client: Client, key: str, token: int) -> None:
        self._client = client
        self.key = to_bytes(key)
        self.token = token
        self.deleted = False

    def guard(self) -> Compare:
        """Return the condition that the claim still exists."""
        return fence(self._client, self.key, self.token)

    def on_deleted(self, callback: Callable[[], None]) -> None:
        """Nobody is told: watching each claim would cost more than claiming, and the ack finds out."""


class Job(Held):
    """An item that a consumer has; made by :class:`~recipes.queue.consumer.Consumer`.

    ``async with job:`` acknowledges the item at the end of the body. After an exception the item is tried again a while
    later, or becomes a dead letter, and the exception goes on. A body that is cancelled gives the item back, and the
    try does not count. When the job is lost the body is cancelled.

    Attributes:
        item: What was put, and which try this is.
    """

    def __init__(self, queue: QueueLike, claim: Claim, session: Session, place: ItemPosition, item: QueueItem) -> None:
        super().__init__(claim, session, what=f"job {item.id} of queue {queue._store.name!r}")
        self.item = item
        self._client = session.client
        self._store = queue._store
        self._place = place
        self._settled = ""
        self._is_suspect = False  # recipes._parts.isolation
        self._body: Body | None = None
        self._hand_in: Callable[[Job], bool] | None = None  # takes over the acknowledgement: recipes.queue.slots
        self._doubt: OutcomeUnknownError | None = None

    @property
    @any_thread
    def id(self) -> str:
        """The item's id; the same at every try."""
        return self.item.id

    @property
    @any_thread
    def value(self) -> bytes:
        """What was put."""
        return self.item.value

    @property
    @any_thread
    def text(self) -> str:
        """What was put, as UTF-8 text."""
        return self.item.text

    @overload
    def json(self) -> Json: ...

    @overload
    def json(self, model: type[Model]) -> Model: ...

    @any_thread
    def json(self, model: type[Model] | None = None) -> Json | Model:
        """Return what was put, parsed as JSON.

        Args:
            model: A pydantic model or a dataclass, to get one of these instead of dicts and lists.

        Raises:
            ValueError: the value is no JSON, or does not fit the model.
        """
        return self.item.json() if model is None else self.item.json(model)

    @property
    @any_thread
    def tries(self) -> int:
        """Which try this is, from 1."""
        return self.item.tries

    async def ack(self, then: Sequence[Operation] = ()) -> int:
        """Acknowledge the item: the work is done, and the item leaves the queue, also if the caller is cancelled.

        Args:
            then: What else to write in the same txn, such as the result. It is written if and only if this consumer
                still had the job, so exactly once.

        Returns:
            The revision at which the item left the queue.

        Raises:
            SessionLostError: the job was lost; another consumer has the item or will get it.
            OutcomeUnknownError: the session ended before it was known whether the item was acknowledged.
            NotHeldError: the job was acknowledged or given back already.
        """
        return await self._settle(_ACKNOWLEDGED, [*self._removal(), *then], kept=self._outcome())

    def _removal(self) -> list[Operation]:
        return [Delete(self._place.key), Delete(self._store.tries_key(self.id))]

    @property
    def _is_acknowledged(self) -> bool:
        return self._settled == _ACKNOWLEDGED

    async def _ack_txn(self) -> Txn:
        """Return the acknowledgement of a job that was handed in, as a part of another txn."""
        outcome = await self._store.kept.attached(self._outcome())
        return Txn([self.guard()], [Delete(self._contender.key), *self._removal(), *self._ending(), *outcome])

    async def _ack_alone(self, doubt: OutcomeUnknownError | None) -> None:
        """Acknowledge a job that was handed in; ``doubt`` is the error of a txn that may have done so."""
        self._doubt = doubt
        await self._write(self._removal(), 0, self._outcome())

    async def nack(self, error: str = "", *, delay: float | timedelta = 0) -> None:
        """Give the item back after a failure: it is tried again by whoever comes first, or is a dead letter after its
        last try.

        Args:
            error: What went wrong, for people who look.
            delay: Seconds before the item is tried again.

        Raises:
            SessionLostError: the job was lost; likewise the others of :meth:`ack`.
        """
        delay = duration("delay", delay, zero=True, most=DELAY_SECONDS_MAX)
        if self.tries < self._store.max_tries:
            record = Tries(self.tries, error).encode()
            await self._settle("given back", [Put(self._store.tries_key(self.id), record)], delay=delay)
        else:
            await self.reject(error)

    async def reject(self, error: str = "") -> None:
        """Make the item a dead letter at once, since another try would not help.

        Args:
            error: What is wrong with it, for people who look.

        Raises:
            SessionLostError: the job was lost; likewise the others of :meth:`ack`.
        """
        letter = self._store.dead_letter(self._place, self.value, Tries(self.tries, error))
        await self._settle("given back", [Delete(self._place.key)], kept=letter)
        logger.warning("%s is given up after %d tries: %s", self._what, self.tries, error)

    async def release(self) -> None:
        """Give the item back as if it had never been handed out: the try does not count.

        Raises:
            SessionLostError: the job was lost; likewise the others of :meth:`ack`.
        """
        record = Tries(self.tries - 1, self.item.error, running=self._is_suspect).encode()
        await self._settle("given back", [Put(self._store.tries_key(self.id), record)])

    async def _settle(self, how: str, then: Sequence[Operation], *, delay: float = 0, kept: Sequence[Put] = ()) -> int:
        if self._settled:
            raise NotHeldError(f"{self._what} was {self._settled} already")
        self.check()
        self._settled = how
        self._dismiss()
        return await self._write(then, delay, kept)

    async def _write(self, then: Sequence[Operation], delay: float, kept: Sequence[Put]) -> int:
        try:
            end = self._end([Delete(self._contender.key), *then, *self._ending()], delay, kept)
            return await opening(self._client, shielded(end))
        finally:
            self.lost.set()

    async def _end(self, then: list[Operation], delay: float, kept: Sequence[Put]) -> int:
        """End the claim and write the rest; if the servers refuse the rest, end the claim all the same.

        Args:
            then: What to do, the end of the claim first.
            delay: Seconds before the item is tried again, if it is.
            kept: What to write for as long as the queue keeps what is over.
        """
        if delay:
            store, place = self._store, self._place
            delayed_key = store.delayed_key(await store.due_ms(delay), place.priority, self.id)
            then += [Delete(place.key), Put(delayed_key, self.value)]
        try:
            return await self._store.kept.write(kept, lambda lasting: self._commit([*then, *lasting]))
        except OutcomeUnknownError:
            raise
        except ClientError:
            await self._commit(then[:1])  # else the item stays claimed as long as the session lives
            raise

    def _ending(self) -> Sequence[Operation]:
        """Return what else a kind of job does when it is acknowledged or given back."""
        return ()

    def _outcome(self) -> Sequence[Put]:
        """Return what a kind of job leaves behind when it is acknowledged."""
        return ()

    def _is_light(self) -> bool:
        """Return whether the outcome is small enough to share a request with those of many other jobs."""
        return True

    async def _commit(self, then: Sequence[Operation]) -> int:
        """End the claim and do the rest, once, within the life of the session."""
        attempts = Attempts(self.session, f"{self._what} cannot be {self._settled} now")
        unknown = self._doubt
        while self.session.state is not SessionState.LOST:
            try:
                result = await self._client.txn(when=[self.guard()], then=then, timeout=attempts.timeout)
                if result.succeeded:
                    return result.revision
                if unknown is None or not await self._lease_lives():
                    break
                return result.revision  # nobody but the earlier attempt can have ended the claim
            except ClientError as error:
                if isinstance(error, OutcomeUnknownError):
                    unknown = error
                elif may_have_written(error):
                    if (revision := await self._gone(attempts.timeout)) is not None:
                        return revision
                    unknown = OutcomeUnknownError(error.code, error.message)
                if not is_transient(error):
                    raise
                await attempts.backoff(error)
        if unknown is not None:
            raise unknown
        raise self.lost_error()

    async def _lease_lives(self) -> bool:
        try:
            await self._client.lease_ttl(self.session)
        except LeaseNotFoundError:
            return False
        return True

    async def _gone(self, timeout: float) -> int | None:
        """Return a revision at which the claim is gone; None while it is there, or nobody can tell."""
        try:
            found = await self._client.range(self._contender.key, keys_only=True, timeout=timeout)
        except ClientError:
            return None
        return found.revision if found.first is None else None

    def lost_error(self) -> SessionLostError:
        """Return an error that says that the job was lost, and why."""
        if self.session.state is SessionState.LOST:
            return super().lost_error()
        return SessionLostError(f"{self._what} is lost: its claim {self.key!r} is gone")

    async def __aenter__(self) -> Self:
        self._body = Body(self)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if self._body is not None:
            await self._body.leave(kind)
        if self._settled:
            return
        if error is None:
            if self._hand_in is not None and self._is_light() and self._hand_in(self):
                self._settled = _ACKNOWLEDGED
                self._dismiss()
            else:
                await self.ack()
            return
        try:
            if isinstance(error, Exception):
                delay = retry_seconds(self._store.retry_delay, self.tries)
                await closing(self._client, self.nack(f"{type(error).__name__}: {error}", delay=delay))
            else:
                await closing(self._client, self.release())
        except (SessionLostError, ClientError) as late:
            logger.warning("%s could not be given back; it is free when its consumer ends: %s", self._what, late)
