"""How far a shard has read its retried dead letters, so that it does not fetch their payloads again."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class RevivedCursor:
    """A position among the keys of retried dead letters, in the order of their creation.

    Attributes:
        revision: The create revision at which the next page begins.
        overlap: How many keys of that revision have been read. The next page lists them again.
    """

    revision: int = 0
    overlap: int = 0

    def after(self, revisions: Sequence[int], *, has_more: bool) -> RevivedCursor:
        """Return the position after a page, given the create revisions of its keys."""
        if not revisions:
            return self
        last = max(revisions)
        if not has_more:
            return RevivedCursor(last + 1)
        # The page may end inside a revision, because `kvctl undelete` and `make-mirror` write many keys in one.
        return RevivedCursor(last, revisions.count(last))
