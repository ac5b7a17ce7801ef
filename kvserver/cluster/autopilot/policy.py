"""The sans-I/O policy by which the leader admits, replaces, promotes and removes members.

- Every new member starts as a *spare* (a learner). It is *ready* once it has kept up for a while.
- A silent voter is removed only if a ready spare can be promoted next. Promoting first would give four voters with a
  quorum of three.
- A spare with the name or a peer URL of a silent voter is its *namesake*: the same machine with a new disk.
- An even number of voters is increased by one, which leaves the quorum unchanged. An odd number grows only with two
  ready spares, and shrinks only at an operator's request.
- A member that has just stopped still looks healthy. A change that relies on the others is therefore preceded by a
  *roll call*: an empty entry that every apparently healthy member must acknowledge.
- Changes are made one at a time and derived from replicated state, so the next leader can finish the sequence.

The replicated settings used here:

=============  ==========================================================================================
``size``       the target number of voters; initially the bootstrap size, or else the current number
``shrinking``  set by a resize until the number of voters no longer exceeds ``size``
``replaced``   recently replaced voters; each member expires them by its own clock
=============  ==========================================================================================

Machines that return after a disk loss do not count towards the hourly limit of replacements. A spare is removed when it
has been unreachable for ``--replace-after``, but no sooner than after 5 minutes. All timers start again whenever the
leader changes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from enum import StrEnum

from kvserver import errors, limits
from kvserver.cluster.bootstrap.formation import Applicant
from kvserver.config.flag_parsing import canonical_urls
from kvserver.errors import Code, KvError
from kvserver.node.core.membership import Member, Membership, addition, move, promotion, removal
from kvserver.raft import ConfChange, ProgressState, RawNode, Status

SIZE = "size"
SHRINKING = "shrinking"
REPLACED = "replaced"


@dataclass(frozen=True, slots=True)
class HealingTimes:
    """The policy's timeouts; see ``limits`` for the defaults. ``replace_after_seconds=0`` disables replacement."""

    replace_after_seconds: float
    lapse_seconds: float = limits.HEALING_LAPSE_SECONDS
    takeover_seconds: float = limits.HEALING_TAKEOVER_SECONDS
    healthy_seconds: float = limits.HEALING_HEALTHY_SECONDS
    forget_seconds: float = limits.HEALING_FORGET_SECONDS
    window_seconds: float = limits.HEALING_WINDOW_SECONDS


class DecisionKind(StrEnum):
    """The kind of a membership decision, as labelled in metrics."""

    ADMIT = "admit"
    MOVE = "move"
    REPLACE = "replace"
    PROMOTE = "promote"
    SHRINK = "shrink"
    FORGET = "forget"


@dataclass(frozen=True, slots=True)
class MemberDecision:
    """A membership change, with its log message. It must be proposed immediately or discarded."""

    kind: DecisionKind
    change: ConfChange
    words: str


@dataclass(frozen=True, slots=True)
class SettingsDecision:
    """A compare-and-swap on the replicated settings. None means unset."""

    values: Mapping[str, str | None]
    expected: Mapping[str, str | None]


@dataclass(frozen=True, slots=True)
class HandoverDecision:
    """A leadership transfer, with its log message."""

    target: int
    words: str


Decision = MemberDecision | SettingsDecision | HandoverDecision


def resizing(size: int) -> SettingsDecision:
    """Return the settings change for a resize request.

    Raises:
        KvError: The size is even or out of range.
    """
    if size % 2 == 0 or not 0 < size <= limits.HEALING_VOTERS_MAX:
        raise KvError(
            f"kvserver: the number of voters must be odd and at most {limits.HEALING_VOTERS_MAX}, not {size}",
            Code.INVALID_ARGUMENT,
        )
    return SettingsDecision({SIZE: str(size), SHRINKING: "yes"}, {})


def wanted_size(membership: Membership) -> int:
    """Return the target number of voters."""
    return int(membership.settings.get(SIZE, 0)) or _count_voters(membership)


def _count_voters(membership: Membership) -> int:
    return sum(not member.is_learner for member in membership.members())


def _is_same_machine(one: Member | Applicant, other: Member | Applicant) -> bool:
    """Return whether name or address match. Either may change after a disk loss, as names default to the address."""
    shared_urls = canonical_urls(one.peer_urls) & canonical_urls(other.peer_urls)
    return bool(one.name and one.name == other.name) or bool(shared_urls)


def _succeeds_any(spare: Member, voters: Iterable[Member]) -> bool:
    return any(_is_same_machine(spare, voter) for voter in voters)


class HealingPolicy:
    """Makes membership decisions while this member is the leader. Call :meth:`observe` before each query.

    Attributes:
        detector: The failure detector, valid while this member is the leader.
        promotion_obstacle: Returns why a spare is too small to vote, or an empty string.
    """

    def __init__(self, raft: RawNode, times: HealingTimes) -> None:
        self._raft = raft
        self._times = times
        self.detector = FailureDetector(times.lapse_seconds)
        self.promotion_obstacle: Callable[[int], str] = lambda member_id: ""
        self._membership = Membership()
        self._voters: list[Member] = []
        self._spares: list[Member] = []
        self._clock: float | None = None
        self._now = 0.0
        self._term = 0
        self._awaited_index = 0
        self._successor = 0
        self._next_handover = 0.0
        self._could_not_grow_at = 0.0
        self._has_called_roll = False
        self._replaced_at: dict[int, float] = {}
        self._asking_since: dict[int, float] = {}
        self._moves: dict[int, tuple[Applicant, float]] = {}
        """Each member's latest request to move, and its time."""

    def observe(self, membership: Membership, now: float) -> None:
        """Record the cluster's current state. Call it on every member, several times per ``lapse_seconds``."""
        # Cap each step of the clock, so that a stall of this process does not make the other members look silent.
        if self._clock is not None:
            self._now += min(now - self._clock, self._times.lapse_seconds / 2)
        self._clock = now
        self._membership = membership
        self._replaced_at = {
            one: self._replaced_at.get(one, self._now) for one in self._noted() if membership.is_removed(one)
        }
        if not self._can_grow():
            self._could_not_grow_at = self._now
        raft = self._raft
        if not raft.is_leader:
            return
        if raft.term != self._term:
            self._term = raft.term
            self._awaited_index = raft.last_index()
            self.detector = FailureDetector(self._times.lapse_seconds)
            self._asking_since = {}
            self._moves = {}
        status = raft.status()
        self.detector.observe(status, self._now)
        members = [member for member in membership.members() if member.member_id in status.progress]
        self._voters = [member for member in members if not member.is_learner]
        self._spares = [member for member in members if member.is_learner]

    def proposed(self) -> None:
        """Record that a decision was proposed. The next one waits until it is applied."""
        self._awaited_index = self._raft.last_index()

    @property
    def _may_decide(self) -> bool:
        raft = self._raft
        return raft.is_leader and raft.applied_index >= self._awaited_index and bool(self._membership.settings)

    # -- admitting ------------------------------------------------------------------------------------------------

    def admit(self, applicant: Applicant) -> MemberDecision | None:
        """Return the next change needed to make a machine a member, or None if it already is one.

        Raises:
            MemberNotFoundError: Its ID was removed.
            KvError: ALREADY_EXISTS if a running member has its name or URL. Any other code is retryable.
        """
        if self._membership.is_removed(applicant.id):
            raise errors.MemberNotFoundError
        known = self._membership.get(applicant.id)
        if known is not None and set(known.peer_urls) == set(applicant.peer_urls):
            return None
        if not self._may_decide:
            raise KvError("kvserver: another membership change is in progress", Code.UNAVAILABLE)
        rivals = [one for one in self._voters + self._spares if one is not known and _is_same_machine(one, applicant)]
        if known is not None:
            self._moves[applicant.id] = applicant, self._now
            rivals = [rival for rival in rivals if not self._is_moving_away(rival, applicant)]
        for rival in rivals:
            self._check_is_gone(rival, applicant)
        if spare := next((rival for rival in rivals if rival.is_learner), None):
            words = f"removed the spare {_named(spare)}: replaced by {applicant}"
            return MemberDecision(DecisionKind.FORGET, removal(spare.member_id), words)
        if known is not None:
            words = f"{_named(known)} has moved to {','.join(applicant.peer_urls)}"
            return MemberDecision(DecisionKind.MOVE, move(applicant.id, applicant.name, applicant.peer_urls), words)
        if not rivals and len(self._spares) >= limits.HEALING_SPARES_MAX:
            raise KvError(f"kvserver: the cluster has {len(self._spares)} spares, the maximum", Code.RESOURCE_EXHAUSTED)
        member = Member(applicant.id, applicant.peer_urls, applicant.name, is_learner=True)
        words = f"admitted {_named(member)} at {','.join(member.peer_urls)} as a spare"
        return MemberDecision(DecisionKind.ADMIT, addition(member), words)

    def _is_moving_away(self, rival: Member, applicant: Applicant) -> bool:
        """Return whether a member just asked to move elsewhere. Without this, an address swap would deadlock."""
        if rival.member_id not in self._moves:
            return False
        moved, asked_at = self._moves[rival.member_id]
        return self._now - asked_at < self._times.takeover_seconds and not _is_same_machine(moved, applicant)

    def _check_is_gone(self, rival: Member, applicant: Applicant) -> None:
        """Reject a machine while a member with its name or URL may still be alive."""
        times = self._times
        silent_seconds = self.detector.silent_seconds(rival.member_id)
        if silent_seconds >= times.takeover_seconds:
            return
        oldest = self._now - 2 * times.takeover_seconds
        self._asking_since = {one: since for one, since in self._asking_since.items() if since > oldest}
        asking_seconds = self._now - self._asking_since.setdefault(applicant.id, self._now)
        # Reject the applicant permanently only if the existing member is healthy, and has responded more than
        # `lapse_seconds` after the applicant's first request. Otherwise the applicant may be that same member,
        # restarted with an empty disk, so the second error below tells it to retry.
        if self.detector.healthy_seconds(rival.member_id) and asking_seconds - silent_seconds > times.lapse_seconds:
            raise KvError(
                f"kvserver: {applicant} cannot join, since the member {rival.name} runs at "
                f"{','.join(rival.peer_urls)}; give each machine its own --name and peer URL",
                Code.ALREADY_EXISTS,
            )
        raise KvError(
            f"kvserver: this machine is admitted when {_named(rival)}, which has its name or address, has been silent "
            f"for {times.takeover_seconds:g} s",
            Code.UNAVAILABLE,
        )

    # -- healing --------------------------------------------------------------------------------------------------

    def decide(self) -> Decision | None:
        """Return the decision to propose now, if any."""
        if not self._may_decide:
            return None
        decision = self._due()
        if not self._relies_on_others(decision):
            self._has_called_roll = False
            return decision
        if not self._has_called_roll:
            self._has_called_roll = True
            return SettingsDecision({}, {})
        if not all(self.detector.has_entry(one.member_id, self._awaited_index) for one in self._healthy_members()):
            return None
        self._has_called_roll = False
        return decision

    def _relies_on_others(self, decision: Decision | None) -> bool:
        """Return whether a change could lose quorum. A promotion that fills a vacancy cannot, and is urgent."""
        if not isinstance(decision, MemberDecision) or decision.kind is DecisionKind.FORGET:
            return False
        return decision.kind is not DecisionKind.PROMOTE or len(self._voters) % 2 == 1

    def _due(self) -> Decision | None:
        if SIZE not in self._membership.settings:
            return SettingsDecision({SIZE: str(len(self._voters))}, {SIZE: None})
        if SHRINKING in self._membership.settings:
            return self._shrink()
        return self._promote() or self._replace() or self._forget()

    def _shrink(self) -> Decision | None:
        size = wanted_size(self._membership)
        if len(self._voters) <= size:
            return SettingsDecision({SHRINKING: None}, {SIZE: str(size)})
        is_present = self.detector.is_present
        # Remove absent voters first, and then the last by name (m10 sorts after m9), because a Kubernetes StatefulSet
        # that is scaled down stops its highest-numbered pods.
        ordered = sorted(self._voters, key=lambda one: (not is_present(one.member_id), len(one.name), one.name))
        if self._raft.id not in [voter.member_id for voter in ordered[:size]]:
            # This leader is among the voters to remove. Transfer the leadership before removing any voter, because a
            # new leader restarts the autopilot's timers.
            return self._hand_over(ordered[:size])
        leaving = ordered[-1]
        if not self._can_remove(leaving):
            return None
        words = f"removed {_named(leaving)}: the cluster was resized to {size}"
        return MemberDecision(DecisionKind.SHRINK, removal(leaving.member_id), words)

    def _hand_over(self, staying: list[Member]) -> HandoverDecision | None:
        target = next(filter(self._is_healthy, staying), None)
        if target is None or self._now < self._next_handover:
            return None
        # Space out the attempts, because writes are blocked during each leadership transfer.
        self._next_handover = self._now + self._times.healthy_seconds
        return HandoverDecision(target.member_id, f"handed leadership to {_named(target)}, which stays a voter")

    def _promote(self) -> MemberDecision | None:
        ready = self._ready()
        count = len(self._voters)
        grows = count < wanted_size(self._membership) and len(ready) >= 2
        if not ready:
            return None
        has_vacancy = count % 2 == 0
        # Grow the cluster only while all current voters are healthy. Voters are added one at a time, so their number is
        # briefly even. An even number needs a larger quorum, but tolerates no additional failure.
        can_grow = grows and self._count_healthy(self._voters) == count
        if not (has_vacancy or can_grow):
            return None
        spare = min(ready, key=lambda one: (one.member_id != self._successor, _succeeds_any(one, self._voters)))
        words = f"promoted {_named(spare)}: there are {count + 1} voters now"
        return MemberDecision(DecisionKind.PROMOTE, promotion(spare.member_id), words)

    def _replace(self) -> MemberDecision | SettingsDecision | None:
        ready = self._ready()
        if not ready:
            return None
        for voter in sorted(self._silent(self._voters), key=lambda one: self._namesake(one) is None):
            silent_seconds = self.detector.silent_seconds(voter.member_id)
            namesake = self._namesake(voter)
            if not self._can_remove(voter):
                continue
            if namesake and self._is_healthy(namesake) and silent_seconds >= self._times.takeover_seconds:
                spare = namesake if namesake in ready else ready[0]
            elif self._is_overdue(voter) and self._may_replace_more():
                if voter.member_id not in self._noted():
                    return self._note([*self._recent(), voter.member_id])
                spare = ready[0]
            else:
                continue
            self._successor = spare.member_id
            words = f"removed {_named(voter)}, silent for {silent_seconds:.0f} s: {_named(spare)} takes its place"
            return MemberDecision(DecisionKind.REPLACE, removal(voter.member_id), words)
        return None

    def _forget(self) -> MemberDecision | SettingsDecision | None:
        for spare in self._spares:
            silent_seconds = self.detector.silent_seconds(spare.member_id)
            # A spare without a name was added manually and has not started yet.
            if spare.name and self._is_overdue(spare) and silent_seconds >= self._times.forget_seconds:
                words = f"removed the spare {_named(spare)}, silent for {silent_seconds:.0f} s"
                return MemberDecision(DecisionKind.FORGET, removal(spare.member_id), words)
        recent = self._recent()
        return self._note(recent) if recent != self._noted() else None

    def waiting(self) -> list[str]:
        """Return what the cluster is waiting for, from the leader's view. Each message is stable while it applies."""
        reasons = [
            f"{_named(voter)} is silent: {self._replacement_plan(voter)}" for voter in self._silent(self._voters)
        ]
        obstacles = [self.promotion_obstacle(spare.member_id) for spare in self._spares]
        reasons += [f"a spare cannot be promoted: {obstacle}" for obstacle in obstacles if obstacle]
        for voter in self._voters:
            twin = self._namesake(voter)
            if twin is None or not twin.is_learner:
                continue
            if twin.name == voter.name and self._is_healthy(voter):
                places = " and ".join(",".join(one.peer_urls) for one in (voter, twin))
                reasons.append(f"two machines run as {voter.name}, at {places}: stop one, or give it another --name")
        count = len(self._voters)
        size = wanted_size(self._membership)
        if SHRINKING in self._membership.settings and count > size:
            reasons.append(f"{count} voters become {size}, as soon as enough of those that stay have kept up")
        elif count > size and count % 2 == 0:
            reasons.append(
                f"{count} machines vote, an even number: run 'kvctl cluster resize {size}', or start a spare"
            )
        elif count < size:
            lacking = size - count - len(self._spares) + len(self._silent(self._spares))
            need = f"start {lacking} more with --join" if lacking > 0 else "spares are promoted when all have kept up"
            reasons.append(f"{count} of {size} machines vote: {need}")
        elif count == 1 and (spares := sum(self.detector.is_present(one.member_id) for one in self._spares)) >= 2:
            reasons.append(
                f"{spares + 1} machines run and only one votes, so its failure stops the cluster: run 'kvctl cluster "
                "resize 3', or stop the spares"
            )
        return reasons

    def _replacement_plan(self, voter: Member) -> str:
        """Describe what will happen to a silent voter."""
        times = self._times
        namesake = self._namesake(voter)
        if namesake and namesake.is_learner:
            return f"the new {namesake.name} takes its place when it has kept up for {times.healthy_seconds:g} s"
        if not times.replace_after_seconds:
            return "start it again, if need be on an empty disk; with --replace-after=0 no spare takes its place"
        if self._silent(self._spares) == self._spares:
            return "start it again, or another machine with --join; there is no spare"
        if not self._may_replace_more():
            return "start it again, if need be on an empty disk; spares have replaced as many as they may in an hour"
        return f"a spare that has kept up takes its place after {times.replace_after_seconds:g} s of silence"

    # -- predicates -----------------------------------------------------------------------------------------------

    def is_successor(self) -> bool:
        """Return whether this member is a spare expected to fill a voter vacancy, such as its own former seat.

        A spare cannot see whether the others have kept up, so it expects the cluster to grow only for a limited time.
        """
        own = self._membership.get(self._raft.id)
        if not (own and own.is_learner and self._membership.settings):
            return False
        voters = [member for member in self._membership.members() if not member.is_learner]
        is_growing = self._can_grow() and self._now - self._could_not_grow_at < 3 * self._times.healthy_seconds
        return _succeeds_any(own, voters) or len(voters) % 2 == 0 or is_growing

    def _can_grow(self) -> bool:
        """Return whether the target size calls for two more voters and there are spares to promote."""
        membership = self._membership
        return _count_voters(membership) + 2 <= min(wanted_size(membership), len(membership.members()))

    def _is_healthy(self, member: Member) -> bool:
        return self.detector.healthy_seconds(member.member_id) >= self._times.healthy_seconds

    def _count_healthy(self, members: Iterable[Member]) -> int:
        return sum(map(self._is_healthy, members))

    def _healthy_members(self) -> list[Member]:
        return list(filter(self._is_healthy, self._voters + self._spares))

    def _ready(self) -> list[Member]:
        return [
            spare for spare in self._spares if self._is_healthy(spare) and not self.promotion_obstacle(spare.member_id)
        ]

    def _silent(self, members: Iterable[Member]) -> list[Member]:
        return [member for member in members if self.detector.is_silent(member.member_id)]

    def _is_overdue(self, member: Member) -> bool:
        return 0 < self._times.replace_after_seconds <= self.detector.silent_seconds(member.member_id) and (
            self.detector.is_silent(member.member_id)
        )

    def _can_remove(self, voter: Member) -> bool:
        remaining = [other for other in self._voters if other is not voter]
        return 2 * self._count_healthy(remaining) > len(remaining)

    def _namesake(self, voter: Member) -> Member | None:
        """Return the running member with a silent voter's name, or the spare at its address."""
        same = [one for one in self._spares if _is_same_machine(one, voter)]
        # Other voters match only by name. If one has the silent voter's address, it has merely moved to that address,
        # and the silent voter may be about to return at a new one.
        same += [one for one in self._voters if one is not voter and one.name and one.name == voter.name]
        return next((member for member in same if not self.detector.is_silent(member.member_id)), None)

    def _noted(self) -> list[int]:
        return [int(text, 16) for text in self._membership.settings.get(REPLACED, "").split()]

    def _recent(self) -> list[int]:
        return [one for one, at in self._replaced_at.items() if self._now - at < self._times.window_seconds]

    def _may_replace_more(self) -> bool:
        return len(self._recent()) < (len(self._voters) - 1) // 2

    def _note(self, replaced: Iterable[int]) -> SettingsDecision:
        text = " ".join(f"{one:x}" for one in replaced)
        return SettingsDecision({REPLACED: text or None}, {REPLACED: self._membership.settings.get(REPLACED)})


def _named(member: Member) -> str:
    return f"{member.name or 'member'} ({member.member_id:x})"


@dataclass(slots=True)
class _MemberState:
    signs: tuple[int, int]
    """Heartbeat responses and acknowledged entries at the last observation."""
    silent_since: float
    goal: int
    """The index that the member must reach next: the leader's commit index at ``goal_since``."""
    goal_since: float
    was_heard: bool = False
    healthy_since: float | None = None


class FailureDetector:
    """Tracks the liveness and progress of members during one leader's term.

    The detector uses only observations from the current term and the local clock. A new leader therefore restarts every
    timer, and clocks need not be synchronized.

    Args:
        lapse_seconds: How long a member may be silent or lagging and still count as alive.
    """

    def __init__(self, lapse_seconds: float) -> None:
        self._lapse_seconds = lapse_seconds
        self._members: dict[int, _MemberState] = {}
        self._now = 0.0

    def observe(self, status: Status, now: float) -> None:
        """Record the leader's current replication progress."""
        self._now = now
        known, self._members = self._members, {}
        for member_id, progress in status.progress.items():
            signs = (progress.heartbeats, progress.match)
            contact = self._members[member_id] = known.get(member_id) or _MemberState(
                signs, now, status.commit_index, now
            )
            if signs != contact.signs or progress.state is ProgressState.SNAPSHOT or member_id == status.id:
                contact.signs, contact.silent_since, contact.was_heard = signs, now, True
            has_reached = progress.match >= contact.goal
            if now - contact.goal_since > self._lapse_seconds or not self.is_present(member_id):
                contact.healthy_since = None
            elif has_reached and contact.healthy_since is None:
                contact.healthy_since = now
            if has_reached:
                contact.goal, contact.goal_since = status.commit_index, now

    def silent_seconds(self, member_id: int) -> float:
        """Return a lower bound on how long a member has been silent."""
        return self._now - self._members[member_id].silent_since

    def is_present(self, member_id: int) -> bool:
        """Return whether a member responded recently."""
        return self._members[member_id].was_heard and not self.is_silent(member_id)

    def is_silent(self, member_id: int) -> bool:
        """Return whether a member is unresponsive. A newly tracked member is neither silent nor present."""
        return self.silent_seconds(member_id) > self._lapse_seconds

    def has_entry(self, member_id: int, index: int) -> bool:
        """Return whether a member had acknowledged the log up to ``index`` at the last observation."""
        _, acknowledged = self._members[member_id].signs
        return acknowledged >= index

    def healthy_seconds(self, member_id: int) -> float:
        """Return how long a member has been continuously responsive and up to date."""
        since = self._members[member_id].healthy_since
        return 0.0 if since is None else self._now - since
