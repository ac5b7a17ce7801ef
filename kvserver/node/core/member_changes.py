"""Membership changes: any member takes the request, the leader judges the change and proposes it.

Only the leader knows how far the other members are and whether it hears of them, so changes are judged there, one after
the other, each only when the change before is applied. A member whose leader is lost meanwhile sends the same request
to the next leader. So a leader reports success for a change that is in effect already. A change that comes too late
from the start (the member was removed long ago) is refused by the member that takes it, before it asks the leader.

What is impossible in any case (a member that is not there) stands in ``membership``. The leader also refuses what is
possible and might cost the cluster its quorum, with etcd's rules and errors:

- a member is added only if those that are heard of are a quorum of the larger cluster too, and a voter only if those
  that have ever started are one;
- a voter is removed only if the started members that remain are a quorum, and so are those that are heard of; a member
  that is down anyway can always be removed;
- a learner is promoted only when it has at least nine tenths of the leader's log.

``--strict-reconfig-check=false`` switches the first two rules off, for repairs.

A member without a majority cannot ask a leader, and tells the reason from the members that it knows. A change that was
refused so, or whose client's deadline has passed, is not sent to a leader any more.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from functools import partial

from kvserver import errors
from kvserver.errors import Code, KvError
from kvserver.limits import LEARNER_READY_FRACTION
from kvserver.node.core import leader_calls
from kvserver.node.core.membership import Member, Membership
from kvserver.node.core.read_index import Reader
from kvserver.node.core.settings import EngineSettings
from kvserver.node.core.state_machine import StateMachine
from kvserver.node.core.transport import Done, Result
from kvserver.proto.rpc_pb2 import Member as MemberMessage
from kvserver.proto.rpc_pb2 import MemberListResponse
from kvserver.raft import ConfChange, ConfChangeError, ConfChangeType, ProposalDroppedError, RawNode


@dataclass(eq=False, slots=True)
class _Taken:
    """A change that a client of this member waits for."""

    change: ConfChange
    done: Done
    ticks_max: float
    ticks: int = 0
    leader_call: Done | None = None
    """The completion of the call to the leader; None until a majority has answered."""


class _Request:
    """A change that waits at the leader, and how many heartbeats the others had answered when it came."""

    __slots__ = ("change", "done", "heartbeats", "ticks")

    def __init__(self, change: ConfChange, done: Done, heartbeats: dict[int, int]) -> None:
        self.change = change
        self.done = done
        self.heartbeats = heartbeats
        self.ticks = 0


class MemberChanges:
    """Membership changes that were asked for, and are not proposed yet.

    Args:
        raft: tells which members are heard of, and how far they are.
        machine: holds the members.
        settings: the timeouts, and whether to be strict.
        propose: proposes a change; raises what :meth:`RawNode.propose_conf_change` raises.
        ask_leader: makes a call to the leader, whoever that is; this member answers itself when it leads.
        withdraw: takes such a call back, given its completion.
        read: tells when the members here are up to date.
    """

    def __init__(
        self,
        raft: RawNode,
        machine: StateMachine,
        settings: EngineSettings,
        *,
        propose: Callable[[ConfChange, Done], None],
        ask_leader: Callable[[int, bytes, Done], None],
        withdraw: Callable[[Done], None],
        read: Callable[[Reader], None],
    ) -> None:
        self._raft = raft
        self._machine = machine
        self._settings = settings
        self._propose = propose
        self._ask_leader = ask_leader
        self._withdraw = withdraw
        self._read = read
        self._taken: dict[_Taken, None] = {}
        self._requests: deque[_Request] = deque()

    def __len__(self) -> int:
        return len(self._requests)

    # -- any member -----------------------------------------------------------------------------------------------

    def request(self, change: ConfChange, done: Done, timeout_seconds: float | None = None) -> None:
        """Carry out a change of one member.

        Args:
            change: made by one of the functions in :mod:`kvserver.node.core.membership`.
            done: gets the members after it, as a MemberListResponse without a header, or why there was no change.
            timeout_seconds: how long the client waits, if it says so.
        """
        tick_seconds = self._settings.election_timeout_seconds / self._settings.election_ticks
        taken = _Taken(change, done, math.inf if timeout_seconds is None else timeout_seconds // tick_seconds)
        self._taken[taken] = None

        def ready(error: KvError | None) -> None:
            error = error or self._refusal_of_repetition(change)
            if error is not None:
                self._end(taken, error)
            elif taken in self._taken:
                taken.leader_call = partial(self._end, taken)
                self._ask_leader(leader_calls.MEMBER_CHANGE, change.encode(), taken.leader_call)

        self._read(ready)

    def _end(self, taken: _Taken, result: Result) -> None:
        if taken in self._taken:
            del self._taken[taken]
            taken.done(result)

    def _tick_taken(self, taken: _Taken, is_leaderless: bool) -> None:
        taken.ticks += 1
        if taken.ticks >= taken.ticks_max:
            self._give_up(taken)
        elif taken.leader_call is None:
            membership = self._machine.membership
            is_late = taken.ticks >= self._settings.election_ticks // 2
            if is_leaderless or (is_late and not _quorum_has_started(membership)):
                self._end(taken, self._refusal_without_quorum(taken.change))

    def _give_up(self, taken: _Taken) -> None:
        """Keep a change from being made, unless it is in the log or with another member already."""
        if taken.leader_call is not None:
            self._withdraw(taken.leader_call)
            for request in [request for request in self._requests if request.change == taken.change]:
                self._requests.remove(request)
                request.done(errors.NotLeaderError())  # whoever else asked for the same change asks again
        self._end(taken, errors.DeadlineExceededError())

    def _refusal_without_quorum(self, change: ConfChange) -> KvError:
        """Return why a change is refused by a member that hears of too few others."""
        membership = self._machine.membership
        try:
            if change.changes[0].type is ConfChangeType.ADD_NODE and not change.context:
                membership.check(change)
            if self._settings.strict_reconfig_check:
                check_is_wise(membership, change, {self._raft.id})
        except KvError as error:
            return error
        return errors.UnhealthyError()

    def _refusal_of_repetition(self, change: ConfChange) -> KvError | None:
        """Return what is wrong with a change that somebody else has made before."""
        if not self._is_in_effect(change):
            return None
        if change.changes[0].type is ConfChangeType.REMOVE_NODE:
            return errors.MemberNotFoundError()
        return errors.MemberExistsError() if change.context else errors.MemberNotLearnerError()

    # -- leading --------------------------------------------------------------------------------------------------

    def answer(self, payload: bytes, done: Done) -> None:
        """Take a request, as the leader."""
        try:
            change = ConfChange.decode(payload)
            MemberMessage.FromString(change.context)  # what cannot be read must not stand in the queue
        except ConfChangeError as error:
            done(KvError(f"kvserver: {error}", Code.INVALID_ARGUMENT))
            return
        if len(change.changes) != 1:
            done(KvError("kvserver: a request changes one member", Code.INVALID_ARGUMENT))
            return
        heartbeats = {member: one.heartbeats for member, one in self._raft.status().progress.items()}
        self._requests.append(_Request(change, done, heartbeats))
        self._advance()

    def tick(self, is_leaderless: bool) -> None:
        """Let one tick pass; ``is_leaderless`` says that there has been no leader for an election timeout."""
        for taken in list(self._taken):
            self._tick_taken(taken, is_leaderless)
        if not self._requests:
            return
        for request in self._requests:
            request.ticks += 1
        self._advance()
        while self._requests and self._requests[0].ticks >= self._settings.request_timeout_ticks:
            self._requests.popleft().done(errors.RequestTimeoutError())

    def fail(self, error: KvError) -> None:
        """Answer all who wait."""
        waiting = [request.done for request in self._requests]
        self._requests.clear()
        for done in waiting:
            done(error)

    def _advance(self) -> None:
        """Propose the first change if it can be judged now, or refuse it."""
        requests = self._requests
        while requests:
            request = requests[0]
            try:
                if not self._raft.is_leader:
                    raise errors.NotLeaderError
                if self._is_in_effect(request.change):
                    result: Result = self._members()
                elif not self._check(request):
                    return
                else:
                    self._propose(request.change, self._proposed(request))
                    requests.popleft()
                    return
            except ConfChangeError as error:
                result = KvError(f"kvserver: {error}", Code.FAILED_PRECONDITION)
            except ProposalDroppedError:
                return  # an earlier change is not applied yet, or leadership is being handed over
            except KvError as error:
                result = error
            requests.popleft()
            request.done(result)

    def _check(self, request: _Request) -> bool:
        """Return whether a change may be made; False if that cannot be said yet.

        Raises:
            KvError: it may not.
        """
        progress = self._raft.status().progress
        change = request.change
        (single,) = change.changes
        is_promotion = single.type is ConfChangeType.ADD_NODE and not change.context
        if is_promotion:
            check_is_ready(single.node_id, {member: one.match for member, one in progress.items()}, self._raft.id)
        if self._settings.strict_reconfig_check and single.type is not ConfChangeType.UPDATE_NODE:
            # Only what is heard from now on counts: who was there a moment ago may have died since.
            before = request.heartbeats
            heard_of = {member for member, one in progress.items() if one.heartbeats > before.get(member, 0)}
            heard_of.add(self._raft.id)
            all_heard = heard_of.issuperset(self._machine.conf_state.voters)
            if not is_promotion and not all_heard and request.ticks < self._settings.election_ticks:
                return False
            check_is_wise(self._machine.membership, change, heard_of)
        self._machine.membership.check(change, self._settings.learners_max)
        return True

    def _is_in_effect(self, change: ConfChange) -> bool:
        """Return whether a change needs nothing to be done, since it was made before."""
        (single,) = change.changes
        membership = self._machine.membership
        if single.type is ConfChangeType.REMOVE_NODE:
            return membership.is_removed(single.node_id)
        member = membership.get(single.node_id)
        if member is None or single.type is ConfChangeType.UPDATE_NODE:
            return False
        if not change.context:
            return not member.is_learner
        return Member.from_message(MemberMessage.FromString(change.context)).peer_urls == member.peer_urls

    def _proposed(self, request: _Request) -> Done:
        def done(result: Result) -> None:
            if isinstance(result, errors.LeaderChangedError):
                result = errors.NotLeaderError()  # it did not happen and will not: the next leader can be asked
            request.done(result if isinstance(result, KvError) else self._members())
            self._advance()

        return done

    def _members(self) -> bytes:
        members = [member.message() for member in self._machine.membership.members()]
        return MemberListResponse(members=members).SerializeToString()


def check_is_wise(membership: Membership, change: ConfChange, heard_of: Collection[int]) -> None:
    """Refuse a change that might cost the cluster its quorum.

    Args:
        membership: the members as they are.
        change: of one member.
        heard_of: the members that the leader has heard of lately, itself included.

    Raises:
        MemberNotEnoughStartedError: too few of the members that would remain have ever started.
        UnhealthyError: too few of them run.
    """
    (single,) = change.changes
    voters = [member for member in membership.members() if not member.is_learner]
    kind = single.type
    if kind is ConfChangeType.ADD_NODE:
        _check_growth(voters, heard_of, is_promotion=not change.context)
    elif kind is ConfChangeType.ADD_LEARNER_NODE:
        _check_quorum_with_one_more(voters, heard_of)
    elif kind is ConfChangeType.REMOVE_NODE:
        member = membership.get(single.node_id)
        if member is None or not member.is_learner:
            _check_removal(voters, single.node_id, heard_of)


def _check_growth(voters: list[Member], heard_of: Collection[int], *, is_promotion: bool) -> None:
    started = sum(_is_started(member) for member in voters) + is_promotion  # a learner that is promoted has started
    count = len(voters) + 1
    if is_promotion:
        if started < count // 2 + 1:
            raise errors.MemberNotEnoughStartedError
        return
    # One member that gets a second: the way back from a snapshot or a forced new cluster to three.
    if (started, count) != (1, 2) and started < count // 2 + 1:
        raise errors.MemberNotEnoughStartedError
    _check_quorum_with_one_more(voters, heard_of)


def _check_quorum_with_one_more(voters: list[Member], heard_of: Collection[int]) -> None:
    """Refuse a newcomer without which too few run: it may never start. A learner will vote one day, so it counts."""
    running = sum(member.member_id in heard_of for member in voters)
    if len(voters) > 1 and running < (len(voters) + 1) // 2 + 1:
        raise errors.UnhealthyError


def _check_removal(voters: list[Member], member_id: int, heard_of: Collection[int]) -> None:
    remaining = [member for member in voters if member.member_id != member_id]
    if sum(map(_is_started, remaining)) < len(remaining) // 2 + 1:
        raise errors.MemberNotEnoughStartedError
    if member_id not in heard_of:
        return  # it is no part of the quorum that works
    running = sum(member.member_id in heard_of for member in voters)
    if running - 1 < 1 + (len(voters) - 1) // 2:
        raise errors.UnhealthyError


def check_is_ready(learner_id: int, matches: Mapping[int, int], leader_id: int) -> None:
    """Refuse to promote a learner that still has to catch up.

    Args:
        learner_id: whom to promote.
        matches: by member, up to which index its log is known to equal the leader's.
        leader_id: the leader.

    Raises:
        MemberNotFoundError: there is no such member.
        LearnerNotReadyError: it lags behind.
    """
    if learner_id not in matches:
        raise errors.MemberNotFoundError
    if matches[learner_id] < matches[leader_id] * LEARNER_READY_FRACTION:
        raise errors.LearnerNotReadyError


def _quorum_has_started(membership: Membership) -> bool:
    started = [_is_started(member) for member in membership.members() if not member.is_learner]
    return 2 * sum(started) > len(started)


def _is_started(member: Member) -> bool:
    return bool(member.name)
