"""Forwards a follower's lease renewals to the leader, in batches.

Only one batch is in flight at a time, and it names each lease once, so a client that repeats its unanswered renewals
adds no load on the leader. A new renewal always waits for the next batch, because the leader may have served the batch
in flight before the client sent that renewal.

If renewing one lease needs a log write, that would delay the whole batch. So the leader skips that lease, and the
follower renews it with a separate call.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Collection, Sequence
from functools import partial
from itertools import islice

from kvserver import errors, limits
from kvserver.errors import KvError
from kvserver.node.core import leader_calls
from kvserver.node.core.engine import Engine
from kvserver.node.core.transport import Result, whole

Renewed = Callable[[int | KvError], None]
"""Gets a lease's TTL in seconds, 0 if it does not exist, or an error."""

SKIPPED = -1
"""In a batch's response, the TTL of a lease that was not renewed."""


def encode_numbers(numbers: Collection[int]) -> bytes:
    """Encode lease ids or TTLs."""
    return struct.pack(f">{len(numbers)}q", *numbers)


def decode_numbers(payload: bytes) -> tuple[int, ...]:
    """Decode lease ids or TTLs. Raises ``struct.error``."""
    return struct.unpack(f">{len(payload) // 8}q", payload)


class RenewalForwarder:
    """The renewals that wait for the leader. Those of one lease are answered in order."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._count = 0
        self._queued: dict[int, list[Renewed]] = {}
        """By lease, the renewals for the next batch."""
        self._is_batch_in_flight = False
        self._behind_own_call: dict[int, list[Renewed]] = {}
        """For each lease with a call of its own in flight, the renewals that have arrived since."""

    def renew(self, lease_id: int, done: Renewed) -> None:
        """Renew a lease on the leader, which may be this member. Hot: called once per renewal on a follower."""
        if self._count >= limits.RENEWALS_WAITING_MAX:
            done(errors.TooManyRequestsError())
            return
        self._count += 1
        self._queued.setdefault(lease_id, []).append(done)
        if not self._is_batch_in_flight:
            self._send_batch()

    def _send_batch(self) -> None:
        while self._queued and not self._is_batch_in_flight:
            batch = {}
            for lease_id in list(islice(self._queued, limits.RENEWAL_BATCH_LEASES_MAX)):
                waiters = self._queued.pop(lease_id)
                if lease_id in self._behind_own_call:
                    self._behind_own_call[lease_id] += waiters
                else:
                    batch[lease_id] = waiters
            if batch:
                self._is_batch_in_flight = True
                answered = partial(self._batch_answered, batch)
                self._engine.ask_leader(leader_calls.LEASE_KEEP_ALIVE_BATCH, encode_numbers(batch), answered)

    def _batch_answered(self, batch: dict[int, list[Renewed]], result: Result) -> None:
        outcomes: Sequence[int | KvError] = (
            (result,) * len(batch) if isinstance(result, KvError) else decode_numbers(whole(result))
        )
        for (lease_id, waiters), outcome in zip(batch.items(), outcomes, strict=True):
            if outcome == SKIPPED:
                self._send_alone(lease_id, waiters)
            else:
                self._complete(waiters, outcome)
        self._is_batch_in_flight = False
        self._send_batch()

    def _send_alone(self, lease_id: int, waiters: list[Renewed]) -> None:
        def answered(result: Result) -> None:
            self._complete(waiters, result if isinstance(result, KvError) else decode_numbers(whole(result))[0])
            if later := self._behind_own_call.pop(lease_id):
                self._send_alone(lease_id, later)

        self._behind_own_call[lease_id] = []
        self._engine.ask_leader(leader_calls.LEASE_KEEP_ALIVE, encode_numbers([lease_id]), answered)

    def _complete(self, waiters: list[Renewed], outcome: int | KvError) -> None:
        self._count -= len(waiters)
        for done in waiters:
            done(outcome)
