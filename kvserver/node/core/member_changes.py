"""Membership changes: any member accepts the request, and the leader validates and proposes it.

Only the leader knows the progress and liveness of its peers, so it validates the changes, each after the previous one
is applied. If the leader is lost, the request is resent to the next leader, so a leader reports success for a change
that is already in effect. A change that was in effect before the request arrived (such as removing a member that is
long gone) is rejected by the receiving member before it contacts the leader.

Invalid changes (such as an unknown member) are rejected in ``membership``. The leader also rejects valid changes that
could lose quorum, with etcd's rules and errors:

- a member is added only if the active members form a quorum of the enlarged cluster, and a voter only if the started
  members do too;
- a voter is removed only if the remaining started members form a quorum, and so do the remaining active ones; a member
  that is down can always be removed;
- a learner is promoted only if it has at least 90 % of the leader's log, and room for the data.

``--strict-reconfig-check=false`` disables the first two rules, for repairs.

A member without a quorum has no leader to ask, and derives the error from its local membership. A change rejected this
way, or past its client's deadline, is never sent to a leader afterwards.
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
class _LocalRequest:
    """A change that a client of this member is waiting for."""

    change: ConfChange
    done: Done
    ticks_max: float
    ticks: int = 0
    leader_call: Done | None = None
    """The completion of the call to the leader; None until the read index has succeeded."""


class _Request:
    """A change queued on the leader, with each peer's count of heartbeat responses when it arrived."""

    __slots__ = ("change", "done", "heartbeats", "ticks")

    def __init__(self, change: ConfChange, done: Done, heartbeats: dict[int, int]) -> None:
        self.change = change
        self.done = done
        self.heartbeats = heartbeats
        self.ticks = 0


class MemberChanges:
    """Membership changes that are requested but not yet proposed.

    Args:
        raft: provides the peers' liveness and progress.
        machine: holds the membership.
        settings: the timeouts, and whether strict checks are enabled.
        propose: proposes a change; raises the same errors as :meth:`RawNode.propose_conf_change`.
        ask_leader: sends a call to the current leader, which may be this member.
        withdraw: cancels such a call, given its completion callback.
        read: calls back once the local membership is up to date.
        promotion_obstacle: returns why a learner is too small to vote, or an empty string.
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
        promotion_obstacle: Callable[[int], str],
    ) -> None:
        self._raft = raft
        self._machine = machine
        self._settings = settings
        self._propose = propose
        self._ask_leader = ask_leader
        self._withdraw = withdraw
        self._read = read
        self._promotion_obstacle = promotion_obstacle
        self._local_requests: dict[_LocalRequest, None] = {}
        self._requests: deque[_Request] = deque()

    def __len__(self) -> int:
        return len(self._requests)

    # -- any member -----------------------------------------------------------------------------------------------

    def request(self, change: ConfChange, done: Done, timeout_seconds: float | None = None) -> None:
        """Request a single-member change.

        Args:
            change: created by one of the functions in :mod:`kvserver.node.core.membership`.
            done: gets the resulting members as a MemberListResponse without a header, or the error.
            timeout_seconds: the client's timeout, if it has one.
        """
        tick_seconds = self._settings.election_timeout_seconds / self._settings.election_ticks
        local = _LocalRequest(change, done, math.inf if timeout_seconds is None else timeout_seconds // tick_seconds)
        self._local_requests[local] = None

        def ready(error: KvError | None) -> None:
            error = error or self._error_if_in_effect(change)
            if error is not None:
                self._end(local, error)
            elif local in self._local_requests:
                local.leader_call = partial(self._end, local)
                self._ask_leader(leader_calls.MEMBER_CHANGE, change.encode(), local.leader_call)

        self._read(ready)

    def _end(self, local: _LocalRequest, result: Result) -> None:
        if local in self._local_requests:
            del self._local_requests[local]
            # `leader_call` refers back to `local`. Break that cycle, so that both are freed without the garbage
            # collector.
            local.leader_call = None
            local.done(result)

    def _tick_local(self, local: _LocalRequest, is_leaderless: bool) -> None:
        local.ticks += 1
        if local.ticks >= local.ticks_max:
            self._cancel(local)
        elif local.leader_call is None:
            membership = self._machine.membership
            is_late = local.ticks >= self._settings.election_ticks // 2
            lacks_quorum = is_late and not _quorum_has_started(membership)
            if is_leaderless or lacks_quorum:
                self._end(local, self._error_without_quorum(local.change))

    def _cancel(self, local: _LocalRequest) -> None:
        """Cancel a change, unless it is already in the log or was sent to another member."""
        if local.leader_call is not None:
            self._withdraw(local.leader_call)
            for request in [request for request in self._requests if request.change == local.change]:
                self._requests.remove(request)
                # This queued request may belong to another caller that asked for the same change. Fail it with
                # NotLeaderError, which makes that caller send its request again.
                request.done(errors.NotLeaderError())
        self._end(local, errors.DeadlineExceededError())

    def _error_without_quorum(self, change: ConfChange) -> KvError:
        """Return the error for a change requested on a member that has no quorum."""
        membership = self._machine.membership
        try:
            if change.changes[0].type is ConfChangeType.ADD_NODE and not change.context:
                membership.check(change)
            if self._settings.strict_reconfig_check:
                check_quorum_safety(membership, change, {self._raft.id})
        except KvError as error:
            return error.as_result()
        return errors.UnhealthyError()

    def _error_if_in_effect(self, change: ConfChange) -> KvError | None:
        """Return the error for a change that is already in effect, or None."""
        if not self._is_in_effect(change):
            return None
        if change.changes[0].type is ConfChangeType.REMOVE_NODE:
            return errors.MemberNotFoundError()
        return errors.MemberExistsError() if change.context else errors.MemberNotLearnerError()

    # -- leading --------------------------------------------------------------------------------------------------

    def answer(self, payload: bytes, done: Done) -> None:
        """Handle a request on the leader."""
        try:
            change = ConfChange.decode(payload)
            # Parse the context only to reject a malformed one before the change is queued.
            MemberMessage.FromString(change.context)
        except ConfChangeError as error:
            done(KvError(f"kvserver: {error}", Code.INVALID_ARGUMENT))
            return
        if len(change.changes) != 1:
            done(KvError("kvserver: a request must change exactly one member", Code.INVALID_ARGUMENT))
            return
        heartbeats = {member: one.heartbeats for member, one in self._raft.status().progress.items()}
        self._requests.append(_Request(change, done, heartbeats))
        self._advance()

    def tick(self, is_leaderless: bool) -> None:
        """Advance by one tick. ``is_leaderless`` means that an election is overdue, or this member is isolated."""
        for local in list(self._local_requests):
            self._tick_local(local, is_leaderless)
        if not self._requests:
            return
        for request in self._requests:
            request.ticks += 1
        self._advance()
        while self._requests and self._requests[0].ticks >= self._settings.request_timeout_ticks:
            self._requests.popleft().done(errors.RequestTimeoutError())

    def fail(self, error: KvError) -> None:
        """Fail all queued requests."""
        waiting = [request.done for request in self._requests]
        self._requests.clear()
        for done in waiting:
            done(error)

    def _advance(self) -> None:
        """Propose or reject the first queued change, if it can be validated now."""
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
                # An earlier change is not applied yet, or a leadership transfer is in progress. The request stays
                # queued.
                return
            except KvError as error:
                result = error.as_result()
            requests.popleft()
            request.done(result)

    def _check(self, request: _Request) -> bool:
        """Validate a change; return False if it cannot be decided yet.

        Raises:
            KvError: the change is rejected.
        """
        progress = self._raft.status().progress
        change = request.change
        (single,) = change.changes
        is_promotion = single.type is ConfChangeType.ADD_NODE and not change.context
        if is_promotion:
            check_is_ready(single.node_id, {member: one.match for member, one in progress.items()}, self._raft.id)
            if single.node_id in self._machine.conf_state.learners and (
                obstacle := self._promotion_obstacle(single.node_id)
            ):
                raise KvError(f"kvserver: the promotion would stop writes: {obstacle}", Code.FAILED_PRECONDITION)
        if self._settings.strict_reconfig_check and single.type is not ConfChangeType.UPDATE_NODE:
            # Count only heartbeats since the request arrived: a peer that was active just before may have died.
            before = request.heartbeats
            active = {member for member, one in progress.items() if one.heartbeats > before.get(member, 0)}
            active.add(self._raft.id)
            all_active = active.issuperset(self._machine.conf_state.voters)
            if not is_promotion and not all_active and request.ticks < self._settings.election_ticks:
                return False
            check_quorum_safety(self._machine.membership, change, active)
        self._machine.membership.check(change, self._settings.learners_max)
        return True

    def _is_in_effect(self, change: ConfChange) -> bool:
        """Return whether a change has already been made."""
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
                # The change will never be applied. NotLeaderError makes the requester retry it on the next leader.
                result = errors.NotLeaderError()
            request.done(result if isinstance(result, KvError) else self._members())
            self._advance()

        return done

    def _members(self) -> bytes:
        members = [member.message() for member in self._machine.membership.members()]
        return MemberListResponse(members=members).SerializeToString()


def check_quorum_safety(membership: Membership, change: ConfChange, active: Collection[int]) -> None:
    """Reject a change that could cause a loss of quorum.

    Args:
        membership: the current members.
        change: a single-member change.
        active: the recently active members, including the leader.

    Raises:
        MemberNotEnoughStartedError: too few of the resulting members have ever started.
        UnhealthyError: too few of them are active.
    """
    (single,) = change.changes
    voters = [member for member in membership.members() if not member.is_learner]
    kind = single.type
    if kind is ConfChangeType.ADD_NODE:
        _check_growth(voters, active, is_promotion=not change.context)
    elif kind is ConfChangeType.ADD_LEARNER_NODE:
        _check_quorum_with_one_more(voters, active)
    elif kind is ConfChangeType.REMOVE_NODE:
        member = membership.get(single.node_id)
        if member is None or not member.is_learner:
            _check_removal(voters, single.node_id, active)


def _check_growth(voters: list[Member], active: Collection[int], *, is_promotion: bool) -> None:
    # A learner that is being promoted has already started, so it counts as a started voter.
    started = sum(_is_started(member) for member in voters) + is_promotion
    count = len(voters) + 1
    if is_promotion:
        if started < count // 2 + 1:
            raise errors.MemberNotEnoughStartedError
        return
    # Allow growing from one member to two, as needed after a restore or --force-new-cluster.
    if (started, count) != (1, 2) and started < count // 2 + 1:
        raise errors.MemberNotEnoughStartedError
    _check_quorum_with_one_more(voters, active)


def _check_quorum_with_one_more(voters: list[Member], active: Collection[int]) -> None:
    """Reject a new member that would be needed for quorum, as it may never start. Learners count as future voters."""
    running = sum(member.member_id in active for member in voters)
    if len(voters) > 1 and running < (len(voters) + 1) // 2 + 1:
        raise errors.UnhealthyError


def _check_removal(voters: list[Member], member_id: int, active: Collection[int]) -> None:
    remaining = [member for member in voters if member.member_id != member_id]
    if sum(map(_is_started, remaining)) < len(remaining) // 2 + 1:
        raise errors.MemberNotEnoughStartedError
    # Allow the removal of an inactive member, because it does not reduce the number of active voters.
    if member_id not in active:
        return
    running = sum(member.member_id in active for member in voters)
    if running - 1 < 1 + (len(voters) - 1) // 2:
        raise errors.UnhealthyError


def check_is_ready(learner_id: int, matches: Mapping[int, int], leader_id: int) -> None:
    """Reject the promotion of a learner that has not caught up.

    Args:
        learner_id: the learner to promote.
        matches: the match index of each member.
        leader_id: the leader's id.

    Raises:
        MemberNotFoundError: there is no such member.
        LearnerNotReadyError: the learner is lagging.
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
