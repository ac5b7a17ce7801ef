"""The reads that show whether a mirror still equals the store after a reconnect. Sans-I/O.

The client may have reconnected to a store with another history, such as a restored backup, which changed keys at
revisions that the watch had already passed. So the mirror is compared with the store at the revision that its watch has
reached. Later writes do not disturb that comparison, and the watch can stay.

A small mirror is compared whole. For a large one, that would make a fleet's reconnect quadratic, so it first makes a
quick check with an *anchor*: the newest leased record that it had before the reconnect. Lease IDs are random, so a
store that has the same record at the same revision most likely shares the mirror's history up to there. That leaves the
later changes:

- The records written since the anchor are compared.
- The keys that the mirror saw deleted since the anchor must be absent.
- The number of keys must be equal, so the store has deleted no others.
- If the mirror has not seen every deletion since the anchor, the number of keys at the anchor must show that it has
  missed none.

The quick check is no proof. After a disk was rolled back, a surviving lease can write the same record at the same
revision again. So a full comparison follows later (:meth:`MirrorProof.doubt_everything`).

The full comparison waits for up to one second for every five keys, and the waits of one process's views add up. A fleet
of 2,000 processes thus reads about 10,000 keys per second, as long as no view has more than 3,000. To keep that rate, a
reconnect soon after a full comparison first waits out the rest of the earlier period.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from operator import attrgetter
from typing import NamedTuple

from kvserver.proto.kv_pb2 import KeyValue
from kvserver.proto.rpc_pb2 import RangeRequest
from recipes._core.mirror.file_cache import State
from recipes.client.internals import ExpectedRead
from recipes.client.pagination import PAGE_KEYS

SMALL_KEYS_MAX = 32
"""A mirror with at most this many keys is always compared whole."""

DELETIONS_MAX = 32
"""How many deletions a mirror remembers. Each can take one read."""


class _Deletion(NamedTuple):
    key: bytes
    create_revision: int
    revision: int


class MirrorProof:
    """What a mirror of the range [key, end) has to remember since its listing in order to be verified.

    Attributes:
        uses_old_revisions: Whether the store may be read at the anchor's revision, which may have been compacted.
        relied_on_anchor: Whether the last plan was only a quick check.
    """

    def __init__(self, key: bytes, end: bytes, listed_revision: int) -> None:
        self._key = key
        self._end = end
        self._deletions: deque[_Deletion] = deque()
        self._knows_deletions_after = listed_revision
        self._doubted_after: int | None = None
        self._is_plan_current = False
        self.uses_old_revisions = True
        self.relied_on_anchor = False

    @property
    def is_needed(self) -> bool:
        """Whether there was a reconnect after which the mirror has not been verified."""
        return self._doubted_after is not None

    def note_deletion(self, old: KeyValue, revision: int) -> None:
        """Remember that the watch reported the deletion of a record."""
        self._deletions.append(_Deletion(old.key, old.create_revision, revision))
        if len(self._deletions) > DELETIONS_MAX:
            self._knows_deletions_after = self._deletions.popleft().revision

    def note_reconnect(self, revision: int) -> None:
        """Remember that the events after ``revision`` may come from another store."""
        self._is_plan_current = False
        if self._doubted_after is None:
            self._doubted_after = revision

    def doubt_everything(self) -> None:
        """Trust no record as an anchor, so that the next plan compares the whole mirror."""
        self._is_plan_current = False
        self._doubted_after = 0

    def confirm(self) -> None:
        """Record that the last plan's reads have matched. They say nothing about a reconnect since that plan."""
        if self._is_plan_current:
            self._doubted_after = None

    def plan(self, state: State, revision: int) -> list[ExpectedRead] | None:
        """Return the reads that confirm ``state`` as of ``revision``, or None if they would exceed a page."""
        self._is_plan_current = True
        if self._doubted_after is None:
            return []
        anchor = self._anchor_revision(state, self._doubted_after)
        self.relied_on_anchor = anchor > 0
        records = [record for record in state.values() if record.mod_revision >= anchor]
        if len(records) > PAGE_KEYS:
            return None
        request = RangeRequest(
            key=self._key, range_end=self._end, revision=revision, min_mod_revision=anchor, limit=len(records) + 1
        )
        # Expect the count of all mirrored keys, and not only of `records`, because the count in a response ignores the
        # revision filter and the limit.
        reads = [ExpectedRead(request, len(state), sorted(records, key=attrgetter("key")))]
        if anchor:
            reads += self._deletion_reads(state, anchor, revision)
        return reads

    def _anchor_revision(self, state: State, trusted_revision: int) -> int:
        """Return the revision of the anchor, or 0 to compare the mirror whole."""
        if len(state) <= SMALL_KEYS_MAX:
            return 0
        leased = (record.mod_revision for record in state.values() if record.lease)
        anchor = max((revision for revision in leased if revision <= trusted_revision), default=0)
        return anchor if self.uses_old_revisions or anchor >= self._knows_deletions_after else 0

    def _deletion_reads(self, state: State, anchor: int, revision: int) -> Iterable[ExpectedRead]:
        deleted = {one.key for one in self._deletions if one.create_revision <= anchor < one.revision}
        for key in sorted(deleted - state.keys()):
            yield ExpectedRead(RangeRequest(key=key, revision=revision, count_only=True), 0)
        if anchor < self._knows_deletions_after:
            surviving = {key for key, record in state.items() if record.create_revision <= anchor}
            request = RangeRequest(key=self._key, range_end=self._end, revision=anchor, count_only=True)
            yield ExpectedRead(request, len(surviving | deleted))
