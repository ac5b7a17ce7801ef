"""Leader tracking and leadership transfer.

A running leader is replaced when:

- its heartbeats do not arrive, or it does not hear from a quorum, for an election timeout, because of the network or a
  stalled loop (see ``raft/core.py``, which logs the lost quorum);
- its disk is stalled (:func:`disk_is_stuck`), in which case it transfers leadership itself;
- it is shut down, or asked to transfer leadership (``kvctl move-leader``): :class:`LeadershipTransfer`;
- its host refuses a connection, so its peers assume that the process has exited (``Engine.gone``);
- it is removed from the cluster.

:class:`LeaderTracker` records the current leader, when it last changed, and which peers were unreachable. From this it
derives the reason for a request timeout.
"""

from __future__ import annotations

from collections.abc import Callable

from kvserver import errors, limits
from kvserver.errors import KvError
from kvserver.node.core.transport import Done
from kvserver.raft import RawNode


class LeaderTracker:
    """The leader as of the last turn, the time of the last leader change, and the unreachable peers.

    The Raft core may already know a newer leader. Until the next turn, the member acts in the role recorded here.

    Args:
        member_id: this member's id.
        term: the current Raft term.
        election_ticks: the election timeout.
    """

    def __init__(self, member_id: int, term: int, election_ticks: int) -> None:
        self._own_id = member_id
        self._election_ticks = election_ticks
        self._unreachable: dict[int, int] = {}
        self._since = 0
        self.heard_at = 0
        """The tick of the last Raft message from any peer."""
        self.id = 0
        """The leader's id, or 0 if there is none."""
        self.is_self = False
        """Whether this member is the leader."""
        self.term = term
        self.changes = 0
        """The number of leader changes seen."""
        self.on_leaderless: list[Callable[[], None]] = []
        """Called at every tick while this member is stale, or has had no leader for three election timeouts."""
        self.on_isolated: list[Callable[[], None]] = []
        """Called at every tick while this member is isolated."""

    def note(self, leader_id: int, term: int, now: int) -> None:
        """Record the leader of ``term`` at tick ``now``."""
        self.term = term
        if leader_id == self.id:
            return
        if leader_id:
            self.changes += 1
        self.id = leader_id
        self.is_self = leader_id == self._own_id
        self._since = now

    def note_unreachable(self, member_id: int, now: int) -> None:
        """Record that messages to a peer were dropped."""
        self._unreachable[member_id] = now

    def recently_unreachable(self, now: int) -> set[int]:
        """Return the members that could not be reached within the last election timeout."""
        return {member for member, tick in self._unreachable.items() if tick > now - self._election_ticks}

    def is_missing(self, now: int) -> bool:
        """Return whether there has been no leader for an election timeout: longer than an election should take."""
        return not self.id and now - self._since >= self._election_ticks

    def are_peers_silent(self, now: int) -> bool:
        """Return whether there is no leader, and no peer has sent a message for two election timeouts.

        A voter campaigns within two election timeouts, and any peer that has lost the leader too responds. So the
        members of a slow election are not silent.
        """
        return not self.id and now - self.heard_at > 2 * self._election_ticks

    def tick(self, now: int, *, is_stale: bool = False, is_isolated: bool = False) -> None:
        """Run the ``on_isolated`` and ``on_leaderless`` callbacks that are due."""
        if is_isolated:
            for callback in self.on_isolated:
                callback()
        if is_stale or (not self.id and now - self._since >= 3 * self._election_ticks):
            for callback in self.on_leaderless:
                callback()

    def timeout(self, since: int, voters: tuple[int, ...]) -> KvError:
        """Return the timeout error for requests that arrived at tick ``since``.

        As in etcd, there are three cases: the leader changed during the request; the connection from this member to the
        leader, or from the leader to a quorum, failed after the request arrived; or neither.
        """
        if self._since - 2 * self._election_ticks < since < self._since:
            return errors.TimeoutLeaderFailError()
        lost = {member for member, tick in self._unreachable.items() if tick >= since}
        cut_off = 2 * len(lost.intersection(voters)) >= len(voters) if self.is_self else self.id in lost
        return errors.TimeoutConnectionLostError() if cut_off else errors.RequestTimeoutError()


def disk_is_stuck(waiting_ticks: int, election_ticks: int) -> bool:
    """Return whether a leader whose log write has been pending for ``waiting_ticks`` should transfer leadership.

    Heartbeats continue, so the followers would never notice. They can still commit, but this member's clients would
    hang, and soon all others too, because a lagging leader rejects proposals. Returns True once per election timeout,
    which is how long a transfer attempt takes.
    """
    return waiting_ticks >= limits.STUCK_ELECTION_TIMEOUTS * election_ticks and waiting_ticks % election_ticks == 0


class LeadershipTransfer:
    """The leadership transfer in progress, and the callers waiting for it.

    The Raft core does the work: it brings the target's log up to date, drops proposals meanwhile (they are queued for
    the next leader), and aborts after an election timeout.
    """

    def __init__(self, raft: RawNode) -> None:
        self._raft = raft
        self._target = 0
        self._waiting: list[Done] = []

    def begin(self, target: int, done: Done) -> None:
        """Transfer leadership to ``target``. ``done`` gets ``b""`` once this member sees ``target`` as the leader.

        The errors are etcd's: not leader, bad leader transferee, and leader transfer timeout.
        """
        raft = self._raft
        if not raft.is_leader:
            done(errors.NotLeaderError())
        elif target == raft.id:
            done(b"")
        elif target not in raft.conf_state.voters:
            done(errors.BadLeaderTransfereeError())
        elif self._target and self._target != target:
            done(errors.LeaderTransferTimeoutError())
        else:
            self._target = target
            self._waiting.append(done)
            raft.transfer_leader(target)

    def best(self, unreachable: set[int]) -> int:
        """Return the recently active voter with the longest log, or 0 if there is none."""
        raft = self._raft
        candidates = set(raft.conf_state.voters) - unreachable - {raft.id}
        able = [
            (progress.recent_active, progress.match, -member)
            for member, progress in raft.status().progress.items()
            # Count a member that was active before the last quorum check too, because each such check clears
            # `recent_active`.
            if member in candidates and (progress.recent_active or progress.was_active)
        ]
        return -max(able)[-1] if able else 0

    def check(self) -> None:
        """Complete the transfer if the leader has changed or the Raft core has aborted it."""
        if not self._target:
            return
        raft = self._raft
        if raft.leader_id == self._target:
            self._end(b"")
        elif (raft.is_leader and raft.lead_transferee != self._target) or (not raft.is_leader and raft.leader_id):
            self._end(errors.LeaderTransferTimeoutError())

    def fail(self, error: KvError) -> None:
        """Fail the transfer."""
        self._end(error)

    def _end(self, result: bytes | KvError) -> None:
        waiting, self._waiting = self._waiting, []
        self._target = 0
        for done in waiting:
            done(result)
