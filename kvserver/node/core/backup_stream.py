"""A member's state as a database file of etcd: what ``Maintenance.Snapshot`` and scheduled backups give away.

It is the state of the moment when the :class:`DatabaseStream` is made; the member goes on meanwhile. Nothing is copied
but lists: records are never changed, and the stream holds those that it still needs.
"""

from __future__ import annotations

import hashlib
from collections.abc import Generator, Iterator
from heapq import merge

from kvserver.bbolt.buckets import Surroundings, buckets_of
from kvserver.bbolt.history import KeyBucket
from kvserver.bbolt.writer import DatabaseWriter
from kvserver.lease import LeaseRow
from kvserver.node.core.state_machine import StateMachine


class DatabaseStream:
    """A database file, made piece by piece; its last piece is the digest of all before.

    Args:
        machine: whose state it is.
        piece_bytes: about how large a piece is to be.

    Attributes:
        left_bytes: how much is still to come, without the digest; -1 before the first piece.
        done: whether the last piece was returned.
    """

    def __init__(self, machine: StateMachine, piece_bytes: int) -> None:
        store = machine.store
        self._leases = _Leases(machine.lessor.snapshot_slices())
        state = Surroundings(
            index=machine.applied_index,
            term=machine.applied_term,
            compact_revision=store.compact_revision,
            removed_revision=store.removed_revision,
            leases=self._leases,
            alarms=machine.alarms(lasting_only=True),
            members=[member.message() for member in machine.membership.members()],
            removed_members=machine.membership.removed(),
            users=machine.auth.dump(),
        )
        self._writer = DatabaseWriter(buckets_of(state, KeyBucket(store)))
        self._pages: Iterator[bytes] | None = None
        self._piece_bytes = piece_bytes
        self._digest = hashlib.sha256()
        self.left_bytes = -1
        self.done = False

    def piece(self) -> Generator[None, None, bytes]:
        """Make the next piece, a bounded slice a step."""
        if self._pages is None:
            yield from self._leases.sort()
            yield from self._writer.measure()
            self._pages = self._writer.pages()
            self.left_bytes = self._writer.size_bytes
        parts: list[bytes] = []
        size = 0
        for part in self._pages:
            parts.append(part)
            size += len(part)
            if size >= self._piece_bytes:
                break
            yield
        if not size:
            self.done = True
            return self._digest.digest()
        self.left_bytes -= size
        piece = b"".join(parts)
        self._digest.update(piece)
        return piece


class _Leases:
    """Leases in order of their ids: there may be a million, so they are sorted in slices, and merged."""

    def __init__(self, slices: Iterator[list[LeaseRow]]) -> None:
        self._unsorted = slices
        self._runs: list[list[LeaseRow]] = []

    def sort(self) -> Generator[None, None, None]:
        """Sort them, a slice a step."""
        for some in self._unsorted:
            self._runs.append(sorted(some))
            yield

    def __iter__(self) -> Iterator[LeaseRow]:
        return merge(*self._runs)
