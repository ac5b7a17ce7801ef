"""A distributed counter that applies each update exactly once, even if responses are lost.

Keys: ``<name>`` holds the value as text, and ``<name>/operation`` the id of the last operation. One txn updates both,
conditional on the value's mod revision. If its response is lost, the first change after the base revision shows whether
it succeeded, so a retry never adds twice.

Tasks of one client are serialized and pass on the value they wrote, so only clients race. The winner of a race learns
the new value first and could keep winning. To avoid starvation, a client that keeps losing clears ``<name>/operation``
as it reads the value, which invalidates the other clients' cached values and gives it a head start.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from weakref import WeakValueDictionary

from recipes._runtime.arguments import check_client, check_timeout, whole_number
from recipes._runtime.callables import call_inline
from recipes._runtime.event_loops.forking import after_fork_in_child
from recipes.client.client import Client
from recipes.client.internals import outage_note
from recipes.client.key_ranges import to_bytes, to_text
from recipes.client.lease_clock import now
from recipes.client.retry import conflict_backoff_seconds
from recipes.client.txn import Get, ModRevision, Operation, Put
from recipes.client.types import RangeResult
from recipes.errors import ClientError, DeadlineExceededError, OutcomeUnknownError, may_have_written

OPERATION_BYTES = 8
"""Random bytes in the id of an operation."""

STARVATION_FRACTION = 0.1
"""The fraction of its timeout after which a client that keeps losing conflicts takes priority over the others."""

CONFLICTS = 2
"""Consecutive conflicts after which a client backs off."""

CONFLICT_SECONDS = 0.016
"""The maximum first backoff. It quadruples each time, capped at 64 times this and a quarter of the remaining time."""


@dataclass(frozen=True, slots=True)
class _Seen:
    """The counter's value at a store revision."""

    number: int | None
    mod_revision: int
    revision: int


@dataclass(frozen=True, slots=True)
class _Lost:
    """An attempt with an unknown outcome: the state it was based on and the value it tried to write.

    Attributes:
        rejection: The server's error, if any. A write that fills the store is applied despite its error.
    """

    seen: _Seen
    number: int
    error: OutcomeUnknownError
    rejection: ClientError | None = None


@dataclass
class _Turns:
    """State shared by one client's concurrent updates of a counter."""

    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    seen: _Seen | None = None


_turns: WeakValueDictionary[tuple[object, bytes], _Turns] = WeakValueDictionary()
after_fork_in_child(_turns.clear)


class Counter:
    """An integer that many processes can update atomically. A missing counter reads as 0.

    Args:
        client: The client.
        name: The counter's key, under the client's namespace.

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
        """Return the current value."""
        return self._take(await self._client.range(self._key, timeout=timeout)).number or 0

    async def add(self, delta: int = 1, *, timeout: float | timedelta | None = None) -> int:
        """Add to the counter and return the new value.

        Args:
            delta: The amount to add. May be negative.
            timeout: Deadline in seconds. Defaults to the client's timeout.

        Raises:
            OutcomeUnknownError: the deadline passed; the update may or may not have been applied.
            ClientError: the server rejected the update; nothing was added.
        """
        whole_number("delta", delta, least=-(1 << 63), most=(1 << 63) - 1)
        return await self.change(lambda number: (number or 0) + delta, timeout=timeout)

    async def set(self, value: int, *, timeout: float | timedelta | None = None) -> None:
        """Set the value unconditionally.

        Raises:
            OutcomeUnknownError: see :meth:`add`.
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
        """Atomically replace the value with ``compute(value)``, exactly once.

        Args:
            compute: Maps the current value (None if missing) to the new one. May be called several times.
            along: Maps the new value to other operations for the same txn.
            timeout: Deadline in seconds. Defaults to the client's timeout.

        Returns:
            The new value.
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
                f"counter {self.name!r}: timed out waiting for this client's earlier changes{outage_note(self._client)}"
            ) from None
        try:
            self._seen = turns.seen or self._seen
            turns.seen = None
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
        insists_from = now() + (deadline - now()) * STARVATION_FRACTION
        while True:
            try:
                seen = self._seen or self._take(await self._client.range(self._key, timeout=_until(deadline)))
                if lost is not None and seen.mod_revision != lost.seen.mod_revision:
                    # The counter has changed, so the attempt whose response was lost can no longer be applied. Check
                    # whether that attempt has already been applied. If so, it made the first change after the value
                    # that it had read.
                    if await self._made_next_change(operation, lost.seen, deadline):
                        return lost.number
                    lost = None
                elif lost is not None and lost.rejection is not None:
                    raise lost.rejection
                number = call_inline(compute, seen.number)
                result = await self._client.txn(
                    when=[
                        ModRevision(self._key) == seen.mod_revision,
                        ModRevision(self._operation_key) < seen.revision + 1,
                    ],
                    then=[
                        Put(self._key, str(number)),
                        Put(self._operation_key, operation),
                        *call_inline(along, number),
                    ],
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
                if lost is not None and error is not lost.rejection:
                    raise lost.error from error
                if lost is not None:
                    raise
                if not (isinstance(error, ClientError) and may_have_written(error)):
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
            if conflicts % CONFLICTS == 0:
                earlier_backoffs = conflicts // CONFLICTS - 1
                most = min(64 * CONFLICT_SECONDS, (deadline - now()) / 4)
                await asyncio.sleep(conflict_backoff_seconds(CONFLICT_SECONDS, 2 * earlier_backoffs, most))
                insists = now() >= insists_from

    def _take(self, found: RangeResult) -> _Seen:
        item = found.first
        if item is None:
            self._seen = _Seen(None, 0, found.revision)
            return self._seen
        try:
            number = int(item.value)
        except ValueError:
            raise ValueError(f"{item.key!r} holds {item.value[:50]!r}, which is not an integer") from None
        self._seen = _Seen(number, item.mod_revision, found.revision)
        return self._seen

    async def _made_next_change(self, operation: str, seen: _Seen, deadline: float) -> bool:
        """Return whether an operation made the first change after ``seen``. Such a change must exist."""
        async with self._client.watch(self._key, start_revision=seen.revision + 1) as events:
            change = await events.next(_until(deadline))
        item = await self._client.get(self._operation_key, revision=change.revision, timeout=_until(deadline))
        return item is not None and item.mod_revision == change.revision and item.text == operation

    def __repr__(self) -> str:
        return f"Counter({self.name!r})"


def _until(deadline: float) -> float:
    return max(0.001, deadline - now())
