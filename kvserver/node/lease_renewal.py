"""Lease renewals and TTL queries on any member. Only the leader knows a lease's remaining time.

A renewal is valid only if the leader was still the leader after it arrived. So it waits for a read index, batched with
linearizable reads. A stale leader (stalled or partitioned) can therefore never confirm a renewal that its successor
does not honour: the successor gives every lease its full TTL from its election, which is later than any confirmed
renewal. A checkpointed lease would get less than its full TTL, so its renewal also waits until the checkpoint is
cleared.

A renewal must also reflect every entry that was committed before it arrived: a follower may have applied a revocation,
and given the lock to another client, before the leader does. But it does not wait behind a backlog of other writes.
Only a grant, a revocation or a checkpoint of its own lease can change its result, so it waits only if one of these may
be unapplied.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Collection, Generator, Sequence
from functools import partial
from itertools import islice

from kvserver import errors, limits
from kvserver.errors import KvError
from kvserver.node.core import leader_calls, log_records
from kvserver.node.core.engine import Engine
from kvserver.node.core.read_index import Reader
from kvserver.node.core.transport import Done, Result, whole
from kvserver.proto.rpc_pb2 import LeaseTimeToLiveRequest, LeaseTimeToLiveResponse

Renewed = Callable[[int | KvError], None]
"""Gets a lease's TTL in seconds, 0 if it does not exist, or an error."""

SKIPPED = -1
"""In a batch's response, the TTL of a lease that was not renewed."""


class Leases:
    """Serves renewals and TTL queries for this member's clients and for its peers.

    Args:
        engine: the member's engine; handlers for the peers' lease calls are registered on it.
        now: the monotonic clock in seconds, the same one that drives the engine's ticks.
    """

    def __init__(self, engine: Engine, now: Callable[[], float]) -> None:
        self._engine = engine
        self._now = now
        self._lessor = engine.machine.lessor
        self._checkpoints = engine.lease_checkpoints
        self._revocations: dict[int, int] = {}
        """The index of each lease's last revocation among the entries that were unapplied at the last scan."""
        self._scanned_index = 0
        self._forwarder = _RenewalForwarder(engine)
        engine.register_call(leader_calls.LEASE_KEEP_ALIVE_BATCH, self._answer_batch)
        engine.register_call(leader_calls.LEASE_KEEP_ALIVE, self._answer_renewal)
        engine.register_call(leader_calls.LEASE_TIME_TO_LIVE, self._answer_time_to_live)

    # -- for clients ----------------------------------------------------------------------------------------------

    def renew(self, lease_id: int, done: Renewed) -> None:
        """Renew a lease through the leader. ``done`` gets its TTL in seconds, or 0 if it does not exist.

        Hot: called once per renewal on the leader of a multi-member cluster.
        """
        if self._engine.is_leader:
            self._confirm_renewal(lease_id, partial(self._confirmed, lease_id, done))
        else:
            self._forwarder.renew(lease_id, done)

    def _confirmed(self, lease_id: int, done: Renewed, error: KvError | None) -> None:
        """Continue a renewal after the read index has completed or failed."""
        if error is not None:
            done(error)
            return
        try:
            ttl = self.renew_here(lease_id)
        except errors.NotLeaderError:
            # This member lost the leadership while it waited for the read index, so the renewal is forwarded below.
            ttl = None
        if ttl is None:
            self._forwarder.renew(lease_id, done)
        else:
            done(ttl)

    def time_to_live(
        self, request: LeaseTimeToLiveRequest, done: Callable[[LeaseTimeToLiveResponse | KvError], None]
    ) -> None:
        """Pass a lease's remaining TTL to ``done``, or -1 if it does not exist. The caller fills in the header."""

        def answered(result: Result) -> None:
            done(result if isinstance(result, KvError) else LeaseTimeToLiveResponse.FromString(whole(result)))

        if self._engine.reads_are_local:
            self._report(request, answered)
        else:
            self._engine.ask_leader(leader_calls.LEASE_TIME_TO_LIVE, request.SerializeToString(), answered)

    # -- leading --------------------------------------------------------------------------------------------------

    def _answer_batch(self, payload: bytes, done: Done) -> None:
        lease_ids = _decode_numbers(payload)

        def renew_or_skip(lease_id: int) -> int:
            ttl = None if self._may_be_stale(lease_id) else self.renew_here(lease_id)
            return SKIPPED if ttl is None else ttl

        def confirmed(error: KvError | None) -> None:
            try:
                result = error or _encode_numbers([renew_or_skip(lease_id) for lease_id in lease_ids])
            except errors.NotLeaderError as deposed:
                result = deposed
            done(result)

        self._confirm(confirmed, urgent=True)

    def _answer_renewal(self, payload: bytes, done: Done) -> None:
        lease_id = int.from_bytes(payload, "big", signed=True)

        def confirmed(error: KvError | None) -> None:
            if error is not None:
                done(error)
                return
            try:
                ttl = self._renew(lease_id)
            except KvError as refusal:
                done(refusal)
                return
            response = ttl.to_bytes(8, "big")
            if ttl and self._checkpoints.covers(lease_id):
                self._checkpoints.clear(lease_id, lambda failure: done(failure or response))
            else:
                done(response)

        self._confirm_renewal(lease_id, confirmed)

    def _confirm_renewal(self, lease_id: int, confirmed: Reader) -> None:
        """Call back once the leader is confirmed, and the earlier entries that concern the lease are applied."""

        def leader_confirmed(error: KvError | None) -> None:
            if error is None and self._may_be_stale(lease_id):
                self._engine.read(confirmed)
            else:
                confirmed(error)

        self._confirm(leader_confirmed, urgent=True)

    def _may_be_stale(self, lease_id: int) -> bool:
        """Return whether a committed entry that is not applied here may change the result of a renewal."""
        raft = self._engine.raft
        machine = self._engine.machine
        if not raft.is_leader or machine.applied_term != raft.term:
            # Return True unless this member is the leader and has applied all entries of earlier leaders. Such entries
            # may contain lease checkpoints that the checks below would miss, because this member tracks only the
            # checkpoints that it proposed itself.
            return True
        applied = machine.applied_index
        committed = raft.commit_index
        if applied == committed:
            return False
        if self._scanned_index < committed:
            unscanned = raft.log.slice(max(applied, self._scanned_index) + 1, committed + 1)
            self._revocations = {revoked: index for revoked, index in self._revocations.items() if index > applied}
            self._revocations |= log_records.revoked_leases(unscanned)
            self._scanned_index = committed
        return not self._lessor.exists(lease_id) or self._revocations.get(lease_id, 0) > applied

    def _answer_time_to_live(self, payload: bytes, done: Done) -> None:
        request = LeaseTimeToLiveRequest.FromString(payload)

        def confirmed(error: KvError | None) -> None:
            if error is None and not self._lessor.promoted:
                error = errors.NotLeaderError()
            if error is None:
                self._report(request, done)
            else:
                done(error)

        self._confirm(confirmed)

    def _report(self, request: LeaseTimeToLiveRequest, done: Done) -> None:
        """Pass a lease's remaining TTL to ``done``. If keys are requested, wait until no entry is partly applied."""

        def steps() -> Generator[None, None, bytes]:
            yield from ()
            return self._time_to_live(request).SerializeToString()

        if request.keys and self._engine.is_mid_entry:
            self._engine.add_job(steps(), done)
        else:
            done(self._time_to_live(request).SerializeToString())

    def _confirm(self, confirmed: Reader, *, urgent: bool = False) -> None:
        """Call back once a read index confirms that this member was the leader after this call."""
        if self._engine.is_leader:
            self._engine.read(confirmed, urgent=urgent)
        else:
            confirmed(errors.NotLeaderError())

    def renew_here(self, lease_id: int) -> int | None:
        """Renew a lease locally. The caller must have confirmed that this member is the leader.

        Hot: called once per renewal (benchmark ``lease keepalives``).

        Returns:
            The TTL in seconds, 0 if the lease does not exist, or None if it has a checkpoint and needs :meth:`renew`.

        Raises:
            NotLeaderError: this member's lessor is not the primary.
        """
        return None if self._checkpoints.covers(lease_id) else self._renew(lease_id)

    def _renew(self, lease_id: int) -> int:
        try:
            ttl = self._lessor.renew(lease_id, self._now())
        except errors.LeaseNotFoundError:
            return 0
        self._engine.leases_renewed += 1
        return ttl

    def _time_to_live(self, request: LeaseTimeToLiveRequest) -> LeaseTimeToLiveResponse:
        try:
            left = self._lessor.time_to_live(request.ID, self._now(), request.keys)
        except errors.LeaseNotFoundError:
            return LeaseTimeToLiveResponse(ID=request.ID, TTL=-1)
        return LeaseTimeToLiveResponse(ID=request.ID, TTL=left.remaining, grantedTTL=left.granted, keys=left.keys)


def _encode_numbers(numbers: Collection[int]) -> bytes:
    """Encode lease ids or TTLs."""
    return struct.pack(f">{len(numbers)}q", *numbers)


def _decode_numbers(payload: bytes) -> tuple[int, ...]:
    """Decode lease ids or TTLs. Raises ``struct.error``."""
    return struct.unpack(f">{len(payload) // 8}q", payload)


class _RenewalForwarder:
    """Forwards a follower's renewals to the leader, in batches. Those of one lease are answered in order.

    Only one batch is in flight at a time, and it names each lease once, so a client that repeats its unanswered
    renewals adds no load on the leader. A new renewal always waits for the next batch, because the leader may have
    served the batch in flight before the client sent that renewal.

    If renewing one lease needs a log write, that would delay the whole batch. So the leader skips that lease, and the
    follower renews it with a separate call.
    """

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
                self._engine.ask_leader(leader_calls.LEASE_KEEP_ALIVE_BATCH, _encode_numbers(batch), answered)

    def _batch_answered(self, batch: dict[int, list[Renewed]], result: Result) -> None:
        outcomes: Sequence[int | KvError] = (
            (result,) * len(batch) if isinstance(result, KvError) else _decode_numbers(whole(result))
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
            self._complete(waiters, result if isinstance(result, KvError) else _decode_numbers(whole(result))[0])
            if later := self._behind_own_call.pop(lease_id):
                self._send_alone(lease_id, later)

        self._behind_own_call[lease_id] = []
        self._engine.ask_leader(leader_calls.LEASE_KEEP_ALIVE, _encode_numbers([lease_id]), answered)

    def _complete(self, waiters: list[Renewed], outcome: int | KvError) -> None:
        self._count -= len(waiters)
        for done in waiters:
            done(outcome)
