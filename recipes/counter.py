"""A counter that counts every addition once, also when answers are lost.

Keys: ``<name>`` holds the number as text, ``<name>/operation`` the id of the operation that wrote it last. Both change
in one txn on the number's mod revision. When the answer to such a txn is lost, the first change after what it was based
on says whether it was this one: so a repeated attempt never adds twice.
"""

from __future__ import annotations

import asyncio
import random
import secrets
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import timedelta

from recipes._base.arguments import check_client, check_timeout, whole_number
from recipes.client.client import Client
from recipes.client.clock import now
from recipes.client.keys import to_bytes, to_text
from recipes.client.txn import Get, ModRevision, Operation, Put
from recipes.client.types import RangeResult
from recipes.errors import ClientError, OutcomeUnknownError, may_have_written

OPERATION_BYTES = 8
"""Random bytes in the id of an operation."""

CONFLICT_SECONDS = 0.001
"""Longest pause after a first lost race for the number; it doubles with each, up to 64 times as long."""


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
        operation = secrets.token_hex(OPERATION_BYTES)
        lost: _Lost | None = None
        conflicts = 0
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
                number = compute(seen.number)
                result = await self._client.txn(
                    when=[ModRevision(self._key) == seen.mod_revision],
                    then=[Put(self._key, str(number)), Put(self._operation_key, operation), *along(number)],
                    otherwise=[Get(self._key)],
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
            if conflicts > 1:
                await asyncio.sleep(random.random() * CONFLICT_SECONDS * 2 ** min(conflicts, 6))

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
