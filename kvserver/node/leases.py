"""Leases as the clients of any member see them: only the leader can say how long a lease still lives.

A renewal counts only if the leader still led after the renewal had arrived. So the renewal waits for a read index like
a linearizable read, and shares the request for it with the reads. A leader that was deposed and does not know it yet
(it stood still, or is cut off) can therefore never promise a lease that its successor lets expire: the successor gives
every lease its full time from its own election on, which is later than any renewal that was confirmed before. And a
lease that was revoked before is known to be gone by then. A lease with a checkpoint would get less than its full time,
so its renewal also waits until the checkpoint is cleared.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from functools import partial

from kvserver import errors
from kvserver.errors import KvError
from kvserver.node.core import leader_calls
from kvserver.node.core.engine import Engine
from kvserver.node.core.transport import Done, Result, whole
from kvserver.proto.rpc_pb2 import LeaseTimeToLiveRequest, LeaseTimeToLiveResponse


class Leases:
    """Renewals and remaining times, for this member's clients and for other members.

    Args:
        engine: the member; it answers the calls of other members about leases from now on.
        now: monotonic time in seconds, the same that the engine's ticks bring.
    """

    def __init__(self, engine: Engine, now: Callable[[], float]) -> None:
        self._engine = engine
        self._now = now
        self._lessor = engine.machine.lessor
        self._checkpoints = engine.lease_checkpoints
        engine.register_call(leader_calls.LEASE_KEEP_ALIVE, self._answer_renewal)
        engine.register_call(leader_calls.LEASE_TIME_TO_LIVE, self._answer_time_to_live)

    # -- for clients ----------------------------------------------------------------------------------------------

    def renew(self, lease_id: int, done: Callable[[int | KvError], None]) -> None:
        """Renew a lease, whoever leads; ``done`` gets its TTL in seconds, 0 if it is gone.

        Hot: one call a renewal at the leader of several members.
        """
        if self._engine.is_leader:
            self._engine.read(partial(self._confirmed, lease_id, done))
        else:
            self._ask_leader(lease_id, done)

    def _confirmed(self, lease_id: int, done: Callable[[int | KvError], None], error: KvError | None) -> None:
        """Renew a lease, after the read index has come or failed."""
        if error is not None:
            done(error)
            return
        try:
            ttl = self.renew_here(lease_id)
        except errors.NotLeaderError:
            ttl = None  # another member leads by now, and gave the read index
        if ttl is None:
            self._ask_leader(lease_id, done)
        else:
            done(ttl)

    def _ask_leader(self, lease_id: int, done: Callable[[int | KvError], None]) -> None:
        def answered(result: Result) -> None:
            done(result if isinstance(result, KvError) else int.from_bytes(whole(result), "big"))

        self._engine.ask_leader(leader_calls.LEASE_KEEP_ALIVE, lease_id.to_bytes(8, "big", signed=True), answered)

    def time_to_live(
        self, request: LeaseTimeToLiveRequest, done: Callable[[LeaseTimeToLiveResponse | KvError], None]
    ) -> None:
        """Give ``done`` what is left of a lease; TTL -1: there is none. The header is the caller's to fill."""

        def answered(result: Result) -> None:
            done(result if isinstance(result, KvError) else LeaseTimeToLiveResponse.FromString(whole(result)))

        if self._engine.reads_are_local:
            self._tell(request, answered)
        else:
            self._engine.ask_leader(leader_calls.LEASE_TIME_TO_LIVE, request.SerializeToString(), answered)

    # -- leading --------------------------------------------------------------------------------------------------

    def _answer_renewal(self, payload: bytes, done: Done) -> None:
        def confirmed(error: KvError | None) -> None:
            if error is not None:
                done(error)
                return
            lease_id = int.from_bytes(payload, "big", signed=True)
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

        self._confirm(confirmed)

    def _answer_time_to_live(self, payload: bytes, done: Done) -> None:
        request = LeaseTimeToLiveRequest.FromString(payload)

        def confirmed(error: KvError | None) -> None:
            if error is None and not self._lessor.promoted:
                error = errors.NotLeaderError()
            if error is None:
                self._tell(request, done)
            else:
                done(error)

        self._confirm(confirmed)

    def _tell(self, request: LeaseTimeToLiveRequest, done: Done) -> None:
        """Give ``done`` what is left of a lease; if its keys are wanted, once no entry is half applied to them."""

        def steps() -> Generator[None, None, bytes]:
            yield from ()
            return self._time_to_live(request).SerializeToString()

        if request.keys and self._engine.is_amid_entry:
            self._engine.add_job(steps(), done)
        else:
            done(self._time_to_live(request).SerializeToString())

    def _confirm(self, confirmed: Callable[[KvError | None], None]) -> None:
        """Call back once it is sure that this member led after this call."""
        if self._engine.is_leader:
            self._engine.read(confirmed)
        else:
            confirmed(errors.NotLeaderError())

    def renew_here(self, lease_id: int) -> int | None:
        """Renew a lease by this member's clock; the caller knows that this member leads now.

        Hot: one call a renewal (benchmark ``lease keepalives``).

        Returns:
            Its TTL in seconds, 0 if it is gone; None if it has a checkpoint and was not renewed: :meth:`renew` does it.

        Raises:
            NotLeaderError: this member does not decide about expiry.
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
