"""Which items a consumer tries to claim next: what it remembers of its last look, and how it avoids its rivals.

For each job that is wanted there is a *chain* of candidates, of which the servers take the first that is free. A chain
begins with the next item of the queue. A consumer without rivals needs no more, and gets the items strictly in order.
The more items others take between two of its txns, the longer are its chains, and the further apart their links.
Items also vanish when they are cancelled, so a consumer leaves the strict order only after it has seen a rival's claim.

Nothing here talks to the servers: :mod:`recipes.jobs.queue.claims` does.
"""

from __future__ import annotations

import math
import random
from bisect import bisect_right
from operator import attrgetter

from recipes.client.lease_clock import now
from recipes.jobs.queue.scan import FREE_ITEMS, Outlook
from recipes.jobs.queue.store import ItemPosition

CHOICES = 32
"""Rivals choose among so many of the first free items, and two more for each further job that they want."""

LINKS_MAX = 4
"""Candidates in a chain."""

REMEMBERED_MAX = 512
"""Keys of free items that a consumer remembers."""

LOOK_SECONDS = 0.25
"""How long a look is relied on; so long an item that another consumer gave back or lost may be passed over."""

NEWS_SECONDS = 0.02
"""How long a consumer with rivals relies on what its last txn showed, unless asking again takes longer."""

ALONE = 0.05
"""Rivals that take fewer items than this between two txns, on average, do not count."""

LOSSES_BORNE = 0.2
"""While rivals take no more than this share of what is tried, trying again costs less than a second link."""

MISSED_MAX = 0.4
"""So many items, on average, may come and go between two txns before it pays to list the items too."""

RIVAL_TXNS = 16
"""For how many txns a rival's claim counts as evidence of rivals."""

WEIGHT = 0.25
"""The share of the last txn in these averages."""


class Candidates:
    """Items that were free when a consumer last heard of them. Others may take them: nothing is reserved.

    Attributes:
        free: The items, the next one first.
        revision: That of the look that found them.
        heard_revision: That of the last news of them.
        untried: Whether nothing has happened since the look.
        crowded: Whether rivals took all that the last txn tried, although it reckoned with them.
    """

    def __init__(self) -> None:
        self.free: list[ItemPosition] = []
        self.revision = self.heard_revision = 0
        self.untried = self.crowded = False
        self._more = False
        self._found = 0
        self._until = self._heard_at = self._sent_at = self._round_trip = 0.0
        self._rivalry = 0.0  # items that others take between two txns
        self._evidence = 0  # txns until the last claim of a rival is forgotten
        self._missed = 0.0  # those of them that were finished before their claims were seen

    @property
    def has_rivals(self) -> bool:
        """Whether others have lately taken items that this consumer took to be free."""
        return self._rivalry > ALONE

    def suffice(self, wanted: int) -> bool:
        """Return whether so many jobs can be claimed without another look."""
        time = now()
        if time >= self._until or (self.has_rivals and time - self._heard_at > max(NEWS_SECONDS, self._round_trip)):
            return False
        return len(self.free) >= (self.width(wanted) if self._more and not self.untried else 1)

    def to_read(self, wanted: int) -> int:
        """Return how many free items the next look should find: more than were used of the last one."""
        used = self._found - len(self.free)
        return min(REMEMBERED_MAX, max(FREE_ITEMS, self.width(wanted) + used * 3 // 2))

    def learn(self, outlook: Outlook) -> None:
        """Begin anew with what a look showed."""
        self.free = outlook.free[:REMEMBERED_MAX]
        self.revision = self.heard_revision = outlook.revision
        self.untried, self.crowded = True, False
        self._found = len(self.free)
        self._more = outlook.more or self._found < len(outlook.free)
        self._heard_at = outlook.at
        self._until = outlook.at + min(LOOK_SECONDS, outlook.due_seconds or LOOK_SECONDS)

    def doubt(self) -> None:
        """Look before the next claim."""
        self._until = 0.0

    def width(self, wanted: int) -> int:
        """Return among how many of the first items the chains for so many jobs are laid."""
        return max(wanted * self._links(wanted), min(CHOICES + 2 * (wanted - 1), wanted + int(3 * self._rivalry)))

    def to_check(self, wanted: int) -> int:
        """Return how many items a txn should list to see which are finished: none while their claims tell enough."""
        return self.width(wanted) if self._missed > MISSED_MAX else 0

    def near(self, wanted: int) -> list[ItemPosition]:
        """Return the items that a txn brings news of: those that rivals have probably come to by then."""
        return self.free[: self.width(wanted) + CHOICES + int(self._rivalry)]

    def _links(self, wanted: int) -> int:
        if not self._evidence:
            return 1
        most = max(2, LINKS_MAX + 1 - wanted)  # of several chains some win anyway
        return min(most, 1 + math.ceil(self._rivalry / wanted - LOSSES_BORNE))

    def chains(self, wanted: int) -> list[list[ItemPosition]]:
        """Return a chain for each job that is wanted, as far as there are items; no id is in them twice."""
        first = self.free[: self.width(wanted)]
        if len({place.id for place in first}) < len(first):
            first = sorted({place.id: place for place in reversed(first)}.values())
        spare = wanted * (self._links(wanted) - 1)
        if len(first) > wanted + spare:
            # Chance chooses within one priority only.
            equals = bisect_right(first, first[wanted].priority, key=attrgetter("priority"))
            others = range(wanted, max(equals, wanted + spare))
            first[wanted:] = [first[index] for index in sorted(random.sample(others, spare))]
        return [first[start::wanted] for start in range(min(wanted, len(first)))]

    def sent(self) -> None:
        """Take note that a txn is on its way."""
        self.untried, self._sent_at = False, now()

    def strike(self, near: list[ItemPosition], claimed: set[str], gone: set[str], won: int, revision: int) -> None:
        """Take note of a txn.

        Args:
            near: What :meth:`near` returned for it.
            claimed: The ids of items whose claims it read.
            gone: Those of items that it claimed itself, or found in another way not to be free.
            won: How many it claimed.
            revision: Its revision.
        """
        unclaimed = [place for place in near if place.id not in claimed]
        self.free[: len(near)] = left = [place for place in unclaimed if place.id not in gone]
        lost = len(near) - len(left) - won
        self._missed += (len(unclaimed) - len(left) - won - self._missed) * WEIGHT
        self._evidence = RIVAL_TXNS if claimed else max(0, self._evidence - 1)
        self.crowded = not won and self._more and self._evidence > 0 and self._rivalry >= LINKS_MAX - 1
        if lost and not self.has_rivals:
            self.doubt()  # it did not ask what else they took
            self._rivalry = max(lost, LINKS_MAX - 1)
        else:
            self._rivalry += (lost - self._rivalry) * (1 if not won and lost > self._rivalry else WEIGHT)
        self.heard_revision, self._heard_at = revision, now()
        self._round_trip = self._heard_at - self._sent_at
        if not left:
            self.doubt()  # rivals may be far ahead
