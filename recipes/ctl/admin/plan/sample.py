"""Checks a backlog of any size in bounded memory: all its keys are listed, and a sample of its values is read."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterable, Callable, Sequence
from dataclasses import dataclass

from recipes._core.quantities import many
from recipes.client.client import Client
from recipes.client.txn import Get
from recipes.client.types import KeyValue
from recipes.ctl.admin.plan.findings import Plan
from recipes.service.handlers.handler_signature import InvalidPayloadError
from recipes.service.topics.kinds import MissingKindError

SAMPLE_ITEMS = 1000

READ_ITEMS = 20
"""How many values one request reads. Each may have more than a megabyte."""

ERROR_CHARS_MAX = 300


@dataclass(slots=True)
class Sample:
    """How many items were checked and how many of them are invalid, with the first error."""

    is_partial: bool
    checked: int = 0
    invalid: int = 0
    error: str = ""
    lacks_kind: bool = False
    """Whether a message lacks the field that ``match=`` names. A default in the model does not help then."""

    def counted(self, noun: str) -> str:
        """Describe the checked items, so that a sample is not taken for the whole backlog."""
        return ("a sample of " if self.is_partial else "") + many(self.checked, noun)

    async def read(self, client: Client, keys: Sequence[bytes], validate: Callable[[KeyValue], object]) -> None:
        """Validate and count the values of those keys that still exist."""
        for start in range(0, len(keys), READ_ITEMS):
            reads = [Get(key) for key in keys[start : start + READ_ITEMS]]
            found = await client.txn(then=reads)
            items = [item for index in range(len(reads)) for item in found.range(index)]
            # Validate on a thread, because the application's validators may block.
            await asyncio.to_thread(self._check, items, validate)

    def _check(self, items: list[KeyValue], validate: Callable[[KeyValue], object]) -> None:
        for item in items:
            self.checked += 1
            try:
                validate(item)
            except Exception as error:
                # Count any exception as invalid, because it would fail the worker's attempt too.
                self.invalid += 1
                self.lacks_kind |= isinstance(error, MissingKindError)
                text = str(error) if isinstance(error, InvalidPayloadError) else repr(error)
                self.error = self.error or text[:ERROR_CHARS_MAX]


async def check_sample(
    plan: Plan, client: Client, subject: str, backlog: AsyncIterable[KeyValue], validate: Callable[[KeyValue], object]
) -> Sample:
    """Validate the values of a backlog's keys. If there are too many, take a sample and say so in the plan."""
    keys, total = await _reservoir(backlog)
    sample = Sample(is_partial=total > len(keys))
    await sample.read(client, keys, validate)
    if sample.is_partial:
        plan.skip(subject, f"only a sample of {sample.checked:,} of {total:,} was read")
    return sample


async def _reservoir(backlog: AsyncIterable[KeyValue]) -> tuple[list[bytes], int]:
    """Return a uniform sample of the keys, and their total. The same backlog gives the same sample."""
    rng = random.Random(0)
    keys: list[bytes] = []
    total = 0
    async for item in backlog:
        total += 1
        if len(keys) < SAMPLE_ITEMS:
            keys.append(item.raw_key)
        elif (place := rng.randrange(total)) < SAMPLE_ITEMS:
            keys[place] = item.raw_key
    return keys, total
