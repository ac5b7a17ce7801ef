"""Who leads, why that changes, and leadership transfer.

Another member leads although the old leader lives when

- the old leader's heartbeats did not arrive for an election timeout, or it heard no quorum for as long: the network,
  or a loop that stood still (``raft/core.py``; the log says "heard no quorum");
- its disk stood still (:func:`disk_is_stuck`): it hands over by itself;
- it was told to stop, or to hand over to a chosen member (``kvctl move-leader``): :class:`LeadershipTransfer`;
- its machine refused a connection, so the others took its process for ended (``Engine.gone``);
- it was removed from the cluster.

A member asks :class:`LeaderTracker` whether it leads. The tracker also knows since when, and which members could not be
reached, and so can tell a client why its request ran out of time.
"""

from __future__ import annotations

from collections.abc import Callable

from kvserver import errors, limits
from kvserver.errors import KvError
from kvserver.node.core.transport import Done
from kvserver.raft import RawNode


class LeaderTracker:
    """Who leads as of the last turn, since when, and which members could not be reached.

    The Raft core may know of a newer leader: until the engine's next turn, the member acts in the role that the tracker
    has.

    Args:
        member_id: this member.
        term: its Raft term.
        election_ticks: the election timeout.
    """

    def __init__(self, member_id: int, term: int, election_ticks: int) -> None:
        self._own_id = member_id
        self._election_ticks = election_ticks
        self._unreachable: dict[int, int] = {}
        self._since = 0
        self.id = 0
        """0 when there is no leader."""
        self.is_self = False
        """Whether this member leads."""
        self.term = term
        self.changes = 0
        """How many leaders there were."""
        self.on_leaderless: list[Callable[[], None]] = []
        """Called at every tick while there has been no leader for three election timeouts."""

    def note(self, leader_id: int, term: int, now: int) -> None:
        """Note who leads ``term``, at tick ``now``."""
        self.term = term
        if leader_id == self.id:
            return
        if leader_id:
            self.changes += 1
        self.id = leader_id
        self.is_self = leader_id == self._own_id
        self._since = now

    def note_unreachable(self, member_id: int, now: int) -> None:
        """Note that messages to a member were lost."""
        self._unreachable[member_id] = now

    def lost_lately(self, now: int) -> set[int]:
        """Return the members that could not be reached within the last election timeout."""
        return {member for member, tick in self._unreachable.items() if tick > now - self._election_ticks}

    def is_missing(self, now: int) -> bool:
        """Return whether there has been no leader for an election timeout: longer than an election should take."""
        return not self.id and now - self._since >= self._election_ticks

    def tick(self, now: int) -> None:
        """Call those who need a leader if there has been none for long."""
        if not self.id and now - self._since >= 3 * self._election_ticks:
            for callback in self.on_leaderless:
                callback()

    def timeout(self, since: int, voters: tuple[int, ...]) -> KvError:
        """Return the error for requests that came at tick ``since`` and ran out of time.

        The texts are etcd's, and so are their reasons: the leader changed while the request was under way; or the way
        from this member to the leader, or from the leader to a quorum, was broken since the request came; or neither.
        """
        if self._since - 2 * self._election_ticks < since < self._since:
            return errors.TimeoutLeaderFailError()
        lost = {member for member, tick in self._unreachable.items() if tick >= since}
        cut_off = 2 * len(lost.intersection(voters)) >= len(voters) if self.is_self else self.id in lost
        return errors.TimeoutConnectionLostError() if cut_off else errors.RequestTimeoutError()


def disk_is_stuck(waiting_ticks: int, election_ticks: int) -> bool:
    """Return whether a leader is to hand over now, because its log has been waiting for the disk for so many ticks.

    The heartbeats go on, so the others would never notice; and while they can commit without this member, its clients
    would wait for ever, and before long everybody, since a leader that lags takes nothing. True once an election
    timeout: an attempt to hand over takes that long.
    """
    return waiting_ticks >= limits.STUCK_ELECTION_TIMEOUTS * election_ticks and waiting_ticks % election_ticks == 0


class LeadershipTransfer:
    """The leadership transfer under way, and who waits for its end.

    The Raft core does the work: it brings the target's log up to date, refuses proposals meanwhile (they wait, and go
    to the next leader), and gives up after an election timeout.
    """

    def __init__(self, raft: RawNode) -> None:
        self._raft = raft
        self._target = 0
        self._waiting: list[Done] = []

    def begin(self, target: int, done: Done) -> None:
        """Hand leadership over to ``target``; ``done`` gets ``b""`` once this member knows that ``target`` leads.

        The errors are the protocol's: not leader, bad leader transferee, leader transfer timeout.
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
        """Return who should lead next: of the voters that were heard of, the one with most of the log; 0 for nobody."""
        raft = self._raft
        progress = raft.status().progress
        able = [
            (progress[voter].match, -voter)
            for voter in raft.conf_state.voters
            if voter != raft.id and voter not in unreachable and voter in progress and progress[voter].recent_active
        ]
        return -max(able)[1] if able else 0

    def check(self) -> None:
        """End the transfer if there is another leader, or if the Raft core gave up."""
        if not self._target:
            return
        raft = self._raft
        if raft.leader_id == self._target:
            self._end(b"")
        elif (raft.is_leader and raft.lead_transferee != self._target) or (not raft.is_leader and raft.leader_id):
            self._end(errors.LeaderTransferTimeoutError())

    def fail(self, error: KvError) -> None:
        """End the transfer with an error."""
        self._end(error)

    def _end(self, result: bytes | KvError) -> None:
        waiting, self._waiting = self._waiting, []
        self._target = 0
        for done in waiting:
            done(result)
