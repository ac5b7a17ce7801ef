"""Linearizable reads with Raft's ReadIndex protocol.

Waiting reads share one read index request (``RawNode.read_index``). The leader confirms that it was still the leader
when the request arrived, and responds with its commit index. Once that index is applied here, the reads can use the
local state. Reads that arrive while a request is in flight wait for the next one. So one request serves any number of
reads, and no read is confirmed by a response older than itself.

A turn serves a bounded number of confirmed reads. Urgent ones, which are lease renewals, need only the leader's
confirmation: they wait neither for other reads nor for the index to be applied.

A response can be lost, so the request is retried with a new context after a timeout, and whenever the leader or term
changes. Late responses are still accepted, or a consistently slow leader would never confirm a read. Each context
starts with this member's incarnation, so responses to requests from before a restart are ignored.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from itertools import filterfalse
from operator import itemgetter

from kvserver import limits
from kvserver.errors import KvError
from kvserver.raft import RawNode, ReadState

Reader = Callable[[KvError | None], None]
"""Called with None when a read may use the local state, or with an error if it cannot be linearized."""

Group = list[tuple[Reader, int, bool]]
"""Reads with their arrival ticks, and whether they are urgent."""

_is_urgent = itemgetter(2)


class LinearizableReads:
    """Reads waiting for a read index, or for that index to be applied."""

    def __init__(self, raft: RawNode, incarnation: int) -> None:
        self._raft = raft
        self._incarnation = incarnation.to_bytes(8, "big")
        self._round = 0
        self._contexts: list[bytes] = []
        """The contexts of all requests sent for the reads in ``_asked``."""
        self._asked: Group = []
        self._asked_at = 0
        self._confirmed: deque[tuple[int, Group]] = deque()
        self._urgent: Group = []
        """Urgent reads that are confirmed."""
        self.left_over: Group = []
        """Reads that are due, but exceeded the budget of their turn."""
        self._budget = limits.READS_AT_ONCE
        self.waiting: Group = []
        self.failed = 0
        self.slow = 0

    def __len__(self) -> int:
        confirmed = sum(len(group) for _, group in self._confirmed)
        return len(self.waiting) + len(self._asked) + confirmed + len(self._urgent) + len(self.left_over)

    @property
    def has_reserve(self) -> bool:
        """Whether there is room for an urgent or internal read. These may exceed the limit for ordinary reads."""
        return len(self.waiting) < 2 * limits.PENDING_READS_MAX

    def ask(self, now: int) -> None:
        """Request a read index for all waiting reads, unless a request is in flight or there is no leader."""
        if self._asked or not self.waiting or not self._raft.can_read_index():
            return
        self._contexts = []
        if self._request(now):
            self._asked, self.waiting = self.waiting, []

    def _request(self, now: int) -> bool:
        """Request a read index; return whether the request was accepted."""
        self._round += 1
        context = self._incarnation + self._round.to_bytes(8, "big")
        if not self._raft.read_index(context):
            return False
        self._contexts.append(context)
        self._asked_at = now
        return True

    def retry(self) -> None:
        """Treat the in-flight request as lost, and requeue its reads."""
        self.waiting = [*self._asked, *self.waiting]
        self._asked = []

    def confirm(self, states: list[ReadState]) -> None:
        """Process the leader's responses."""
        for state in states:
            if self._asked and state.context in self._contexts:
                ordinary = self._asked
                if any(map(_is_urgent, ordinary)):
                    self._urgent += filter(_is_urgent, ordinary)
                    ordinary = list(filterfalse(_is_urgent, ordinary))
                if ordinary:
                    self._confirmed.append((state.index, ordinary))
                self._asked = []

    def is_due(self, applied: int) -> bool:
        """Return whether any reads can be served at this applied index."""
        if self._urgent or (self.left_over and self._budget > 0):
            return True
        return bool(self._confirmed) and self._confirmed[0][0] <= applied

    def take_due(self) -> Group:
        """Remove and return the next reads to serve. Call only if :meth:`is_due`."""
        if self._urgent:
            group = self._urgent
            self._urgent = []
            return group
        if self.left_over and self._budget > 0:
            group = self.left_over[: self._budget]
            del self.left_over[: self._budget]
        else:
            group = self._confirmed.popleft()[1]
            if len(group) > self._budget:
                self.left_over += group
                return []
        self._budget -= len(group)
        return group

    def end_turn(self) -> bool:
        """Renew the budget, and return whether reads are left for another turn."""
        self._budget = limits.READS_AT_ONCE
        return bool(self.left_over)

    def tick(self, now: int) -> None:
        """Retry the read index request if the response is overdue."""
        if self._asked and now - self._asked_at >= limits.READ_RETRY_TICKS:
            self.slow += 1
            if not self._request(now):
                self.retry()

    def expire(self, oldest: int, error: KvError) -> None:
        """Fail the reads that arrived at or before tick ``oldest``."""
        for group in (self.waiting, self._asked, *(group for _, group in self._confirmed)):
            late = [ready for ready, since, _ in group if since <= oldest]
            if late:
                group[:] = [item for item in group if item[1] > oldest]
                self.failed += len(late)
                for ready in late:
                    ready(error)

    def fail(self, error: KvError) -> None:
        """Fail all reads."""
        groups = [self.waiting, self._asked, *(group for _, group in self._confirmed), self._urgent, self.left_over]
        self.waiting, self._asked, self.left_over = [], [], []
        self._urgent = []
        self._confirmed.clear()
        for group in groups:
            for ready, _, _ in group:
                ready(error)
