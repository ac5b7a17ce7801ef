"""The blocking proxies of :mod:`recipes.client.maintenance`; written by :mod:`recipes.sync.generator`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from recipes.client import maintenance as source
from recipes.sync.bridge import BlockingProxy, run

if TYPE_CHECKING:
    import os
    from datetime import timedelta

    from recipes.client.cluster import Member
    from recipes.client.maintenance import Alarm, KvHash, MemberStatus


class Maintenance(BlockingProxy):
    """Status, defragmentation, snapshots, alarms, the leader's place; made by ``client.maintenance``."""

    _inner: source.Maintenance

    def status(self, endpoint: str | None = None, *, timeout: float | timedelta | None = None) -> MemberStatus:
        """Return the state of a member."""
        return run(self._inner.status(endpoint, timeout=timeout))

    def defragment(self, endpoint: str | None = None, *, timeout: float | timedelta | None = None) -> None:
        """Give free space in a member's data back to the disk. The member may not answer others meanwhile."""
        run(self._inner.defragment(endpoint, timeout=timeout))

    def hash_kv(
        self, endpoint: str | None = None, *, revision: int = 0, timeout: float | timedelta | None = None
    ) -> KvHash:
        """Return a member's hash over its key-values, to compare members with.

        Args:
            endpoint: The member.
            revision: Up to this revision; its newest when 0.
            timeout: Deadline in seconds.
        """
        return run(self._inner.hash_kv(endpoint, revision=revision, timeout=timeout))

    def save_snapshot(self, path: str | os.PathLike[str], endpoint: str | None = None) -> int:
        """Save a copy of a member's data.

        The file appears under its name when it is whole, checked and on disk; until then it is ``<path>.part``. Only
        its owner can read it, since it holds everything.

        Args:
            path: The file; one that exists is replaced.
            endpoint: The member.

        Returns:
            The file's size in bytes.

        Raises:
            ClientError: the member failed, or what came was damaged; nothing is left behind.
            OSError: the file could not be written.
        """
        return run(self._inner.save_snapshot(path, endpoint))

    def alarms(self, *, timeout: float | timedelta | None = None) -> tuple[Alarm, ...]:
        """Return the alarms that are on."""
        return run(self._inner.alarms(timeout=timeout))

    def disarm(self, alarm: Alarm, *, timeout: float | timedelta | None = None) -> None:
        """Switch an alarm off, after its cause was removed."""
        run(self._inner.disarm(alarm, timeout=timeout))

    def move_leader(self, member: int | Member, *, timeout: float | timedelta | None = None) -> None:
        """Have another member lead.

        Only the leader can do that; it is looked for among the client's endpoints.

        Args:
            member: Who is to lead.
            timeout: Deadline of each call in seconds.

        Raises:
            UnavailableError: the leader is at none of the endpoints, or there is none.
        """
        run(self._inner.move_leader(member, timeout=timeout))
