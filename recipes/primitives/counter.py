"""A counter that counts every addition once, also when answers are lost.

Keys: ``<name>`` holds the number as text, ``<name>/operation`` the id of the operation that wrote it last. Both change
in one txn on the number's mod revision. When the answer to such a txn is lost, the first change after what it was based
on says whether it was this one: so a repeated attempt never adds twice.

The tasks of one client take turns, and hand on the number that they wrote; only clients race with each other.
The winner of a race knows the new number first, and would win for as long as it goes on. So a client that keeps losing
empties ``<name>/operation`` as it reads the number: that spoils what all others know, and gives it the head start.
"""

from __future__ import annotations

import asyncio
import random
import secrets
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from weakref import WeakValueDictionary

from recipes._base.arguments import check_client, check_timeout, whole_number
from recipes._base.callables import ask
from recipes.client.client import Client
from recipes.client.forking import after_fork_in_child
from recipes.client.key_ranges import to_bytes, to_text
from recipes.client.lease_clock import now
from recipes.client.txn import Get, ModRevision, Operation, Put
from recipes.client.types import RangeResult
from recipes.errors import ClientError, DeadlineExceededError, OutcomeUnknownError, may_have_written

OPERATION_BYTES = 8
"""Random bytes in the id of an operation."""

PATIENCE = 0.1
"""After this share of its time a client that keeps losing takes the head start."""

RACES = 2
"""After so many lost races for the number in a row a client pauses."""

CONFLICT_SECONDS = 0.016
"""The longest first pause; it grows fourfold with each, up to 64 times as long and a quarter of the time left."""


@dataclass(frozen=True, slots=True)
class _Seen:
    """The number as of a revision of the store."""

    number: int | None
    mod_revision: int
    revision: int


@dataclass(frozen=True, slots=True)
class _Lost:
    """An attempt that may have succeeded: what it was based on, and what it wanted to write.

    Attributes:
        refusal: What the servers said, if they did: also a write that fills the store is carried out.
    """

    seen: _Seen
    number: int
    error: OutcomeUnknownError
    refusal: ClientError | None = None


@dataclass
class _Turns:
    """What the changes of one counter that are under way in a client share."""

    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    seen: _Seen | None = None


_turns: WeakValueDictionary[tuple[object, bytes], _Turns] = WeakValueDictionary()
after_fork_in_child(_turns.clear)


class Counter:
    """A whole number that many change at the same time. A missing one counts as 0.

    Args:
        client: The client.
        name: The counter's key, below the client's namespace.

    ::

        visits = Counter(kv, "visits")
        await visits.add()              # 1
        await visits.add(10)            # 11
    """

    def __init__(self, client: Client, name: str | bytes) -> None:
        self._client = check_client(client)
        self.name = to_text(to_bytes(name))
        self._key = to_bytes(name)
        if not self._key:
            raise ValueError("the name is empty")
        self._operation_key = self._key + b"/operation"
        self._seen: _Seen | None = None

    async def get(self, *, timeout: float | timedelta | None = None) -> int:
        """Return the number."""
        return self._take(await self._client.range(self._key, timeout=timeout)).number or 0

    async def add(self, delta: int = 1, *, timeout: float | timedelta | None = None) -> int:
        """Add to the number; return the sum.

        Args:
            delta: What to add; may be negative.
            timeout: Deadline in seconds; the client's default when None.

        Raises:
            OutcomeUnknownError: it may or may not have been added, and the deadline passed before that was known.
            ClientError: the servers refused; nothing was added.
        """
        whole_number("delta", delta, least=-(1 << 63), most=(1 << 63) - 1)
        return await self.change(lambda number: (number or 0) + delta, timeout=timeout)

    async def set(self, value: int, *, timeout: float | timedelta | None = None) -> None:
        """Set the number, whatever it was.

        Raises:
            OutcomeUnknownError: as for :meth:`add`.
        """
        whole_number("value", value, least=-(1 << 63), most=(1 << 63) - 1)
        await self.change(lambda _: value, timeout=timeout)

    async def change(
        self,
        compute: Callable[[int | None], int],
        *,
        along: Callable[[int], Sequence[Operation]] = lambda _: (),
        timeout: float | timedelta | None = None,
    ) -> int:
        """Replace the number by what ``compute`` makes of it, once.

        Args:
            compute: Gets the present number, None when there is none; may be called several times.
            along: Returns, for the new number, what else is to be written with it.
            timeout: Deadline in seconds; the client's default when None.

        Returns:
            The new number.
        """
        timeout = check_timeout(timeout)
        deadline = now() + (self._client._core.config.timeout_seconds if timeout is None else timeout)
        where = (self._client._core, self._client.namespace + self._key)
        fresh = _Turns()
        turns = _turns.setdefault(where, fresh)
        try:
            async with asyncio.timeout(None if turns is fresh else deadline - now()):
                await turns.lock.acquire()
        except TimeoutError:
            raise DeadlineExceededError(
                f"counter {self.name!r}: earlier changes of this client took all of the time"
            ) from None
        try:
            self._seen, turns.seen = turns.seen or self._seen, None
            number = await self._change(compute, along, deadline)
            turns.seen = self._seen
        finally:
            turns.lock.release()
        return number

    async def _change(
        self, compute: Callable[[int | None], int], along: Callable[[int], Sequence[Operation]], deadline: float
    ) -> int:
        operation = secrets.token_hex(OPERATION_BYTES)
        lost: _Lost | None = None
        conflicts = 0
        insists = False
        insists_from = now() + (deadline - now()) * PATIENCE
        while True:
            try:
                seen = self._seen or await self._look(deadline)
                if lost is not None and seen.mod_revision != lost.seen.mod_revision:
                    # The attempt whose answer was lost can succeed no more; it has, if it made the first change since.
                    if await self._made_next_change(operation, lost.seen, deadline):
                        return lost.number
                    lost = None
                elif lost is not None and lost.refusal is not None:
                    raise lost.refusal
                number = ask(compute, seen.number)
                result = await self._client.txn(
                    when=[
                        ModRevision(self._key) == seen.mod_revision,
                        ModRevision(self._operation_key) < seen.revision + 1,
                    ],
                    then=[Put(self._key, str(number)), Put(self._operation_key, operation), *ask(along, number)],
                    otherwise=[Get(self._key), *([Put(self._operation_key, "")] if insists else [])],
                    timeout=_until(deadline),
                )
            except OutcomeUnknownError as error:
                self._seen = None
                if lost is None:
                    lost = _Lost(seen, number, error)
                if now() >= deadline:
                    raise
                continue
            except (ClientError, TimeoutError) as error:
                if lost is not None and error is not lost.refusal:
                    raise lost.error from error
                if lost is not None or not (isinstance(error, ClientError) and may_have_written(error)):
                    raise
                self._seen = None
                lost = _Lost(seen, number, OutcomeUnknownError(error.code, error.message), error)
                continue
            if result.succeeded:
                self._seen = _Seen(number, result.revision, result.revision)
                return number
            self._take(result.range(0))
            conflicts += 1
            insists = False
            if conflicts % RACES == 0:
                longest = min(CONFLICT_SECONDS * 4 ** min(conflicts // RACES - 1, 3), (deadline - now()) / 4)
                await asyncio.sleep(random.random() * longest)
                insists = now() >= insists_from

    async def _look(self, deadline: float) -> _Seen:
        return self._take(await self._client.range(self._key, timeout=_until(deadline)))

    def _take(self, found: RangeResult) -> _Seen:
        item = found.first
        if item is None:
            self._seen = _Seen(None, 0, found.revision)
            return self._seen
        try:
            number = int(item.value)
        except ValueError:
            raise ValueError(f"{item.key!r} holds {item.value[:50]!r}, which is no whole number") from None
        self._seen = _Seen(number, item.mod_revision, found.revision)
        return self._seen

    async def _made_next_change(self, operation: str, seen: _Seen, deadline: float) -> bool:
        """Return whether an operation made the first change after ``seen``; there was one."""
        async with self._client.watch(self._key, start_revision=seen.revision + 1) as events:
            change = await events.next(_until(deadline))
        item = await self._client.get(self._operation_key, revision=change.revision, timeout=_until(deadline))
        return item is not None and item.mod_revision == change.revision and item.text == operation

    def __repr__(self) -> str:
        return f"Counter({self.name!r})"


def _until(deadline: float) -> float:
    return max(0.001, deadline - now())
