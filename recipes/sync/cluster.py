"""The blocking proxies of :mod:`recipes.client.cluster`; written by :mod:`recipes.sync.generator`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from recipes.client import cluster as source
from recipes.sync.bridge import BlockingProxy, run

if TYPE_CHECKING:
    from collections.abc import Sequence
    from datetime import timedelta

    from recipes.client.cluster import Member


class Cluster(BlockingProxy):
    """Reads and changes the membership; made by ``client.cluster``.

    One change at a time, by the book: a new member is added first and started then; as a learner it cannot slow the
    others down until it has caught up and is promoted.
    """

    _inner: source.Cluster

    def members(self, *, timeout: float | timedelta | None = None) -> tuple[Member, ...]:
        """Return the members."""
        return run(self._inner.members(timeout=timeout))

    def add_member(
        self, peer_urls: str | Sequence[str], *, learner: bool = False, timeout: float | timedelta | None = None
    ) -> Member:
        """Add a member; start it afterwards, with ``--initial-cluster-state existing``.

        Args:
            peer_urls: Where the others will reach it.
            learner: Add it without a vote; :meth:`promote_member` gives it one.
            timeout: Deadline in seconds.

        Returns:
            The member, with the id it was given.
        """
        return run(self._inner.add_member(peer_urls, learner=learner, timeout=timeout))

    def remove_member(self, member: int | Member, *, timeout: float | timedelta | None = None) -> tuple[Member, ...]:
        """Remove a member for good, and return the members that are left."""
        return run(self._inner.remove_member(member, timeout=timeout))

    def update_member(
        self, member: int | Member, peer_urls: str | Sequence[str], *, timeout: float | timedelta | None = None
    ) -> tuple[Member, ...]:
        """Change where the others reach a member, and return the members."""
        return run(self._inner.update_member(member, peer_urls, timeout=timeout))

    def promote_member(self, member: int | Member, *, timeout: float | timedelta | None = None) -> tuple[Member, ...]:
        """Give a learner that has caught up its vote, and return the members."""
        return run(self._inner.promote_member(member, timeout=timeout))
