"""Tells a queue's waiting retries from its other delayed jobs. Both have the same keys; only their records differ.

A queue with few attempt records has them all read, which is exact. Otherwise the delayed keys are listed from the
earliest, for as long as they include retries. A generated id shows whether its job has moved, so few records are read.

A run of recent dead letters counts among a queue's failures too, since a task that is not retried leaves nothing else.
So do the failures that were saved before an operator dropped, cancelled or retried their jobs: :class:`SavedFailures`.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import NamedTuple

from recipes.client.txn import Get
from recipes.client.types import KeyValue
from recipes.jobs.queue.keys import DEAD, DELAYED, TRIES, id_in, segment_end
from recipes.jobs.queue.search import origin_of
from recipes.jobs.queue.store import QueueStore, Tries

RECORDS_MAX = 200
"""Up to this many attempt records are all read."""

PAGE_KEYS = 100
"""The first page of delayed keys, and the records per request."""

KEYS_MAX = 10_000
"""After listing this many delayed keys, the count is given as a lower bound."""

RECENT_FAILURES = 5
"""A queue is failing if no job has succeeded since the earliest of its last so many failures."""

DEAD_LETTERS_MIN = 3
"""Fewer recent dead letters are bad jobs rather than a failing queue."""

RECENT_SECONDS = 900
"""How long a dead letter is recent. It outlives the history that shows whether a job has succeeded since."""


class Retries(NamedTuple):
    """The jobs of a queue that have failed and will be attempted again, and its latest failures.

    Attributes:
        waiting: How many of them are not due yet.
        is_partial: Whether there may be more.
        error: The latest error among those that were read.
        attempts: The failed attempts of the jobs that failed last.
        since: The revision of the earliest of those failures, or 0 if there are none.
    """

    waiting: int = 0
    is_partial: bool = False
    error: str = ""
    attempts: int = 0
    since: int = 0


class SavedFailures(NamedTuple):
    """A queue's latest failures as they were before an operator's action. They replace all older attempt records.

    Attributes:
        error: As in :class:`Retries`.
        attempts: As in :class:`Retries`.
        since: As in :class:`Retries`.
        revision: The revision at which they were saved, or 0.
    """

    error: str = ""
    attempts: int = 0
    since: int = 0
    revision: int = 0

    def encode(self) -> str:
        """Return the value to store."""
        return json.dumps({"error": self.error, "attempts": self.attempts, "since": self.since})

    @classmethod
    def decode(cls, item: KeyValue | None) -> SavedFailures:
        """Parse the stored value. A missing or invalid one has no failures."""
        if item is None:
            return cls()
        try:
            saved = json.loads(item.value)
            return cls(str(saved["error"]), int(saved["attempts"]), int(saved["since"]), item.mod_revision)
        except (ValueError, KeyError, TypeError, OverflowError):
            return cls()


def may_be_retry(store: QueueStore, key: str) -> bool:
    """Return whether an item has left the key that its id names, or has an id that names none."""
    origin = origin_of(id_in(key))
    return origin is None or key != store.origin_key(origin, id_in(key))


async def recent_dead_letters(store: QueueStore, dead: int, now: float) -> list[Tries]:
    """Return the records of the latest of ``dead`` dead letters, if there is a recent run of them.

    The server has to sort them, so a queue with very many gets no answer.
    """
    if not DEAD_LETTERS_MIN <= dead <= KEYS_MAX:
        return []
    letters = await store.client.range(
        store.base + DEAD, prefix=True, keys_only=True, sort_by="mod", descending=True, limit=RECENT_FAILURES
    )
    records = await _records_of(store, [letter.key for letter in letters])
    recent = [tries for tries in records.values() if now < tries.dead_at + RECENT_SECONDS]
    return recent if len(recent) >= DEAD_LETTERS_MIN else []


async def read_retries(store: QueueStore, time_ms: int, dead: Sequence[Tries], saved: SavedFailures) -> Retries:
    """Return a queue's retries at a time. ``dead`` has the records of its recent dead letters."""
    not_due = store.delayed_key(time_ms + 1, 0, "")
    records = await store.client.range(store.base + TRIES, prefix=True, count_only=True)
    if not records.count:
        return _summary(dead, saved, 0, is_partial=False)
    if records.count > RECORDS_MAX:
        return await _from_delayed_keys(store, not_due, dead, saved)
    found = await store.client.range(store.base + TRIES, prefix=True, limit=2 * RECORDS_MAX)
    failed = [tries for tries in map(Tries.decode, found) if tries.has_failed]
    waiting = sum(tries.place.startswith(DELAYED) and store.base + tries.place >= not_due for tries in failed)
    return _summary([*failed, *dead], saved, waiting, is_partial=False)


async def _from_delayed_keys(store: QueueStore, not_due: str, dead: Sequence[Tries], saved: SavedFailures) -> Retries:
    moved: list[str] = []
    failed: dict[str, Tries] = {}
    start = store.base + DELAYED
    end = segment_end(start)
    listed = 0
    while True:
        limit = min(max(PAGE_KEYS, listed), KEYS_MAX - listed)
        page = await store.client.range(start, range_end=end, keys_only=True, limit=limit)
        listed += len(page)
        keys = [item.key for item in page if may_be_retry(store, item.key)]
        failed |= await _failed_among(store, [key for key in keys if origin_of(id_in(key)) is None])
        retries = [key for key in keys if key in failed or origin_of(id_in(key)) is not None]
        moved += retries
        if not (page.more and retries and listed < KEYS_MAX):
            break
        start = page[-1].key + "\0"
    # To find the latest failure, read the records of the first keys and the last keys. The keys are sorted by due time
    # and not by failure time. The latest failure is among the first keys if the jobs have different backoffs, and among
    # the last keys if all jobs have the same backoff.
    ends = {*moved[: PAGE_KEYS // 2], *moved[-PAGE_KEYS // 2 :]}
    failed |= await _failed_among(store, sorted(ends - failed.keys()))
    waiting = sum(key >= not_due for key in moved)
    return _summary([*failed.values(), *dead], saved, waiting, is_partial=page.more and waiting > 0)


async def _failed_among(store: QueueStore, keys: Sequence[str]) -> dict[str, Tries]:
    """Return the records of those items that have failed, by the items' keys."""
    return {key: tries for key, tries in (await _records_of(store, keys)).items() if tries.has_failed}


async def _records_of(store: QueueStore, keys: Sequence[str]) -> dict[str, Tries]:
    records = {}
    for start in range(0, len(keys), PAGE_KEYS):
        some = keys[start : start + PAGE_KEYS]
        result = await store.client.txn(then=[Get(store.tries_key(id_in(key))) for key in some])
        for index, key in enumerate(some):
            records[key] = Tries.decode(result.range(index).first)
    return records


def _summary(failed: Sequence[Tries], saved: SavedFailures, waiting: int, *, is_partial: bool) -> Retries:
    newer = [tries for tries in failed if tries.mod_revision >= saved.revision]
    recent = sorted(newer, key=lambda tries: tries.mod_revision)[-RECENT_FAILURES:]
    error = recent[-1].error if recent else saved.error
    attempts = sum(max(1, tries.count) for tries in recent)
    if saved.attempts and len(recent) < RECENT_FAILURES:
        return Retries(waiting, is_partial, error, saved.attempts + attempts, saved.since)
    return Retries(waiting, is_partial, error, attempts, recent[0].mod_revision if recent else 0)
