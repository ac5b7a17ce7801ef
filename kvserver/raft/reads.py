"""ReadIndex requests on the leader, confirmed in batched rounds (thesis 6.4).

A read can be served from a state that includes everything committed when it arrived, once the leader confirms that it
was still the leader afterwards. To confirm this, it sends a round number with a heartbeat and waits for a quorum to
echo it. Reads that arrive during a round wait for the next one. One round therefore serves any number of reads, and no
read is confirmed by a response that predates it.
"""

from __future__ import annotations

from collections.abc import Mapping


class ReadRounds:
    """The leader's waiting and pending reads, as (requesting member, context) pairs."""

    __slots__ = ("acks", "index", "pending", "round", "waiting")

    def __init__(self) -> None:
        self.round = 0
        """The number of the latest round. Never reused while this member is the leader."""
        self.waiting: list[tuple[int, bytes]] = []
        self.pending: list[tuple[int, bytes]] = []
        self.index = 0
        """The commit index at the start of the current round."""
        self.acks: dict[int, bool] = {}

    def __len__(self) -> int:
        return len(self.waiting) + len(self.pending)

    @property
    def context(self) -> bytes:
        """The heartbeat context: the number of the current round, or empty if there is none."""
        return self.round.to_bytes(8, "big") if self.pending else b""

    def begin(self, index: int, own_id: int) -> None:
        """Start a round for all waiting reads."""
        self.round += 1
        self.index = index
        self.pending, self.waiting = self.waiting, []
        self.acks = {own_id: True}

    def acknowledge(self, from_id: int, context: bytes) -> Mapping[int, bool] | None:
        """Record a heartbeat response. Return the current round's acks, or None if it is for another round."""
        if not self.pending or context != self.context:
            return None
        self.acks[from_id] = True
        return self.acks

    def finish(self) -> list[tuple[int, bytes]]:
        """Finish the current round and return its reads."""
        pending, self.pending = self.pending, []
        return pending

    def clear(self) -> None:
        """Drop all reads. The requesters must retry."""
        self.waiting = []
        self.pending = []
