"""Chooses the items that a consumer tries to claim next, using its last scan and avoiding competing consumers.

Each wanted job has a *chain* of candidates, of which the server claims the first free one. A chain starts with the next
item of the queue. An uncontended consumer needs no more, and gets items in strict order. The more items other consumers
take between two of its txns, the longer its chains and the further apart their links. Cancelled items also disappear,
so a consumer departs from strict order only after it has seen a competing claim.

This module does no I/O; see :mod:`recipes.jobs.queue.claims`.
"""

from __future__ import annotations

import math
import random
from bisect import bisect_right
from operator import attrgetter

from recipes.client.lease_clock import now
from recipes.jobs.queue.scan import FREE_ITEMS, QueueScan
from recipes.jobs.queue.store import ItemPosition

CHOICES = 32
"""Competing consumers choose among this many leading free items, plus two for each additional job wanted."""

LINKS_MAX = 4
"""Maximum candidates per chain."""

REMEMBERED_MAX = 512
"""Maximum number of free item keys that a consumer caches."""

SCAN_TTL_SECONDS = 0.25
"""Lifetime of a cached scan. An item that another consumer released or lost may be skipped for this long."""

FRESH_SECONDS = 0.02
"""Lifetime of the last txn's information under contention, or one round trip if that is longer."""

CONTENTION_MIN = 0.05
"""Contention below this average number of items lost between two txns is ignored."""

LOSSES_TOLERATED = 0.2
"""Up to this fraction of lost claims, retrying is cheaper than a second link."""

MISSED_MAX = 0.4
"""Above this average number of items claimed and finished between two txns, listing the items pays off."""

CROWD = 12
"""Up to this contention, a txn that loses every candidate was unlucky, and a retry is cheaper than the wait list."""

CONTENTION_TXNS = 16
"""Number of txns for which a competing claim counts as evidence of contention."""

WEIGHT = 0.25
"""Weight of the last txn in these moving averages."""


class Candidates:
    """Items that were free when the consumer last saw them. They are not reserved.

    Attributes:
        free: The items, in delivery order.
        revision: The revision of the scan that found them.
        heard_revision: The revision of the last update.
        untried: Whether no claim was attempted since the scan.
        crowded: Whether the consumer should stop competing, because it loses every candidate to the others.
        return_seconds: If jobs are quick, consumers that were crowded out return one per this interval.
    """

    return_seconds = 0.02

    def __init__(self) -> None:
        self.free: list[ItemPosition] = []
        self.revision = self.heard_revision = 0
        self.untried = self.crowded = False
        self._more = self._was_beaten = False
        self._found = self._unlisted = 0
        self._until = self._heard_at = self._sent_at = self._round_trip = 0.0
        self._contention = 0.0  # items taken by other consumers between two txns
        self._evidence = 0  # txns until the last competing claim is forgotten
        self._missed = 0.0  # taken items that finished before their claims were seen

    @property
    def is_contended(self) -> bool:
        """Whether other consumers recently took items that this consumer considered free."""
        return self._contention > CONTENTION_MIN

    @property
    def backlog(self) -> int:
        """An estimate of the number of free items in the queue."""
        return len(self.free) + self._unlisted

    def suffice(self, wanted: int) -> bool:
        """Return whether ``wanted`` jobs can be claimed without another scan."""
        time = now()
        if time >= self._until or (self.is_contended and time - self._heard_at > max(FRESH_SECONDS, self._round_trip)):
            return False
        return len(self.free) >= (self.width(wanted) if self._more and not self.untried else 1)

    def to_read(self, wanted: int) -> int:
        """Return how many free items the next scan should find: as many as were used, and more if they ran out."""
        used, width = self._found - len(self.free), self.width(wanted)
        return min(REMEMBERED_MAX, max(FREE_ITEMS, width + (used * 3 // 2 if len(self.free) < width else used)))

    def learn(self, scan: QueueScan) -> None:
        """Replace the candidates with the result of a scan."""
        self.free = scan.free[:REMEMBERED_MAX]
        self.revision = self.heard_revision = scan.revision
        self.untried, self.crowded = True, False
        self._found = len(self.free)
        self._unlisted = max(0, scan.backlog - self._found)
        self._more = scan.more or self._found < len(scan.free)
        self._heard_at = scan.at
        self._until = scan.at + min(SCAN_TTL_SECONDS, scan.due_seconds or SCAN_TTL_SECONDS)

    def invalidate(self) -> None:
        """Force a scan before the next claim."""
        self._until = 0.0

    def width(self, wanted: int) -> int:
        """Return the number of leading items over which the chains for ``wanted`` jobs are spread."""
        return max(wanted * self._links(wanted), min(CHOICES + 2 * (wanted - 1), wanted + int(3 * self._contention)))

    def to_check(self, wanted: int) -> int:
        """Return how many items a txn should list to detect finished ones, or 0 if reading the claims is enough."""
        return self.width(wanted) if self._missed > MISSED_MAX else 0

    def near(self, wanted: int) -> list[ItemPosition]:
        """Return the items that a txn checks: those that competing consumers will probably have reached."""
        return self.free[: self.width(wanted) + CHOICES + int(self._contention)]

    def _links(self, wanted: int) -> int:
        if not self._evidence:
            return 1
        most = max(2, LINKS_MAX + 1 - wanted)  # with several chains, some succeed anyway
        return min(most, 1 + math.ceil(self._contention / wanted - LOSSES_TOLERATED))

    def chains(self, wanted: int) -> list[list[ItemPosition]]:
        """Return one chain per wanted job, while items last. No id appears twice."""
        first, spare = self.free[: self.width(wanted)], wanted * (self._links(wanted) - 1)
        if len(first) > wanted + spare:
            # Randomize only within one priority.
            equals = len(first)
            if first[-1].priority != first[wanted].priority:
                equals = max(wanted + spare, bisect_right(first, first[wanted].priority, key=attrgetter("priority")))
            first[wanted:] = [first[index] for index in sorted(random.sample(range(wanted, equals), spare))]
        if len({place.id for place in first}) < len(first):
            first = sorted({place.id: place for place in reversed(first)}.values())
        return [first[start::wanted] for start in range(min(wanted, len(first)))]

    def sent(self) -> None:
        """Record that a txn is in flight."""
        self.untried, self._sent_at = False, now()

    def record_conflict(self) -> None:
        """Record that an all-or-nothing txn failed. The next txn shows which item was unavailable."""

    def record_txn(self, near: list[ItemPosition], claimed: set[str], gone: set[str], won: int, revision: int) -> None:
        """Update the candidates with the result of a txn.

        Args:
            near: The result of :meth:`near` for the txn.
            claimed: Ids of the items whose claims the txn read.
            gone: Ids of the items that it claimed or otherwise found unavailable.
            won: The number of items that it claimed.
            revision: The txn's revision.
        """
        unclaimed = [place for place in near if place.id not in claimed]
        self.free[: len(near)] = left = [place for place in unclaimed if place.id not in gone]
        lost = len(near) - len(left) - won
        self._missed += (len(unclaimed) - len(left) - won - self._missed) * WEIGHT
        self._evidence = CONTENTION_TXNS if claimed else max(0, self._evidence - 1)
        self._record_outcome(not won and self._evidence > 0 and self._contention >= LINKS_MAX - 1)
        if lost and not self.is_contended:
            self.invalidate()  # the txn did not check what else was taken
            self._contention = max(lost, LINKS_MAX - 1)
        else:
            self._contention += (lost - self._contention) * (1 if not won and lost > self._contention else WEIGHT)
        self.heard_revision, self._heard_at = revision, now()
        self._round_trip = self._heard_at - self._sent_at
        if not left:
            self.invalidate()  # competing consumers may be far ahead

    def _record_outcome(self, is_beaten: bool) -> None:
        will_lose_again = self._was_beaten or self._contention > CROWD
        self.crowded, self._was_beaten = self._more and is_beaten and will_lose_again, is_beaten


class PrefetchCandidates(Candidates):
    """The candidates of a worker that prefetches, and so claims rarely and in large batches.

    Competing batches cannot avoid each other without departing far from the queue's order. So under contention each
    batch takes the head of a new scan, and a worker that loses two of them is crowded out.
    """

    return_seconds = 0.1  # a lost batch costs more
    _is_fresh = False  # whether the last txn was the first since a scan

    def sent(self) -> None:
        self._is_fresh = self._heard_at > self._sent_at
        super().sent()

    def record_conflict(self) -> None:
        self._evidence, self._was_beaten = CONTENTION_TXNS, self._is_fresh
        self.invalidate()

    def record_txn(self, near: list[ItemPosition], claimed: set[str], gone: set[str], won: int, revision: int) -> None:
        self.free[: len(near)] = [place for place in near if place.id not in gone]
        self._evidence = CONTENTION_TXNS if len(gone) > won else max(0, self._evidence - 1)
        self._record_outcome(not won and self._is_fresh)
        if self._evidence or not self.free:
            self._found = len(self.free)  # the next scan needs only one batch
            self.invalidate()
