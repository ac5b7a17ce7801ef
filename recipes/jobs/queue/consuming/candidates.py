"""Chooses the items that a consumer tries to claim next. No I/O; see :mod:`recipes.jobs.queue.consuming.claims`.

A consumer without competitors takes the items of its last scan in order. Under contention, it scans more often, and
gives each wanted job a *chain* of candidates, of which the server claims the first free one. A chain starts at the
head of the queue, and continues at random so that consumers that have made the same scan do not collide again.

Random spares would leave gaps that break up full batches. So a consumer whose jobs are quick enough for those has the
next batch as its spares, which lets two of them win at the same time. One that keeps losing is crowded out.
"""

from __future__ import annotations

import random

from recipes._core.handlers.prefetch_policy import JOBS_MAX
from recipes.client.lease_clock import now
from recipes.jobs.queue.scan import FREE_ITEMS, QueueScan
from recipes.jobs.queue.store import ItemPosition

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


class Candidates:
    """Items that were free at the consumer's last scan. They are not reserved.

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
