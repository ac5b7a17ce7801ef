"""What must hold for a cluster of Raft cores after every step (figure 3 of the paper, and the surface's promises).

- election safety: one leader a term; a member grants one vote a term, crashes or not
- leader append-only: a leader drops nothing of its own log
- log matching: an entry is named by (index, term), and so is everything before it
- leader completeness: a new leader has all that was committed in earlier terms
- state machine safety: the same state at the same applied index everywhere
- durability: when an index is first committed, a quorum has it on disk
- membership: a member knows that all membership changes in its log but the last are committed
- monotony: term, commit, applied of a member; match of a leader's members; next > match

:class:`Invariants` is shared by the simulation of cores (``tests.kvserver.raft.simulation``) and that of whole members
(``tests.campaigns.sim``): both tell it of every step, and of what they know of the disks.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from kvserver.raft import ConfState, Entry, ProgressState, RawNode, Role
from kvserver.raft.quorum import VoteResult, joint_vote


class InvariantBrokenError(AssertionError):
    """The run found a violation."""


@dataclass(slots=True)
class View:
    """What was seen of one member since it last started."""

    seen: tuple[int, int, int] = (0, 0, 0)
    offset: int = 0
    entries: list[Entry] = field(default_factory=list)
    last_as_leader: tuple[int, int] = (0, 0)
    matches: dict[int, int] = field(default_factory=dict)


class Invariants:
    """Watches over the cores of one run.

    Args:
        where: put before each violation's text.
        quorum_of: answers, for an index that a member just found committed, the configurations of which one decided
            about it, and which members have the entry (index, term) on disk.
        note: told of each new leader (id, term).
    """

    def __init__(
        self,
        where: str,
        quorum_of: Callable[[RawNode, int, int], tuple[Sequence[ConfState], Mapping[int, bool]]],
        note: Callable[[int, int], None] = lambda leader, term: None,
    ) -> None:
        self.where = where
        self._quorum_of = quorum_of
        self._note = note
        self._views: dict[int, View] = {}
        self._leaders: dict[int, int] = {}
        self._votes: dict[tuple[int, int], int] = {}
        self._names: dict[tuple[int, int], tuple[int, int, bytes]] = {}
        self._states: dict[int, int] = {0: 0}
        self.committed: dict[int, tuple[int, int]] = {}
        """Index -> (the entry's term, the term in which it was found committed)."""
        self.commit_max = 0

    def ensure(self, condition: object, message: str) -> None:
        """Raise unless the condition holds."""
        if not condition:
            raise InvariantBrokenError(f"{self.where}: {message}")

    def found(self, entries: Iterable[int], term: int) -> None:
        """Take entries for committed from the start: those of a bootstrap."""
        for index in entries:
            self.committed[index] = (term, term)

    def started(self, member_id: int, term: int) -> None:
        """Learn that a member starts, with the term it has on disk."""
        self._views[member_id] = View((term, 0, 0))

    def granted(self, voter: int, term: int, candidate: int) -> None:
        """Learn that a vote leaves a member."""
        self.ensure(self._votes.setdefault((voter, term), candidate) == candidate, "two votes in one term")

    def applied(self, index: int, digest: int) -> None:
        """Learn of a member's state once it has applied all up to an index."""
        self.ensure(self._states.setdefault(index, digest) == digest, f"states differ at index {index}")

    def check(self, node: RawNode) -> None:
        """Check a member after a step. Hot: once an event of every simulation."""
        log = node.log
        view = self._views[node.id]
        seen = (node.term, log.commit, log.applied)
        if seen != view.seen:
            before = view.seen
            self.ensure(all(a >= b for a, b in zip(seen, before, strict=True)), "term, commit or applied go back")
            view.seen = seen
            # In a single step, a leader can commit entries, compact them, and step down if it committed its own
            # removal. So check the compacted entries of a leader too. A follower skips uncommitted entries only when it
            # installs a snapshot, so its compacted entries are not checked.
            led = node.role is Role.LEADER or view.last_as_leader[0] == node.term
            known = min(log.offset, view.offset + len(view.entries) + 1)
            for index in range(before[1] + 1 if led else log.offset + 1, known):
                self._commit_is(node, index, view.entries[index - view.offset - 1].term)
            # A sole voter can append, commit and compact entries in one step, so this checker never sees them in its
            # log. Record them as committed, because they reappear when the member restarts from its disk.
            for index in range(known, log.offset if led else 0):
                if index not in self.committed:
                    self._commit_is(node, index, node.term)
            for index in range(max(before[1] + 1, log.offset, 1), log.commit + 1):
                self._commit_is(node, index, log.term(index))
        if not (
            log.applied <= log.handed_committed <= log.commit <= log.last
            and log.stable <= log.handed_stable <= log.last
        ):
            self.ensure(False, "the marks are out of order")
        # Check the log only if it has changed. The comparison is fast, because unchanged entries are the same objects.
        if view.offset != log.offset or view.entries != log.entries:
            self._check_log(node, view)
        if log.conf_change_index > log.commit:
            uncommitted = [entry.index for entry in log.entries[log.commit - log.offset :] if entry.type]
            self.ensure(len(uncommitted) <= 1, f"a member has several uncommitted membership changes: {uncommitted}")
        if node.role is Role.LEADER:
            self._check_leader(node, view)
        else:
            view.matches = {}

    def _commit_is(self, node: RawNode, index: int, term: int) -> None:
        known = self.committed.get(index)
        if known is not None:
            self.ensure(known[0] == term, f"entry {index} is committed with terms {known[0]} and {term}")
            return
        self.committed[index] = (term, node.term)
        self.commit_max = max(self.commit_max, index)
        # A leader that committed its own removal has stepped down by the end of that step, but still counts as the
        # leader.
        leads = node.role is Role.LEADER or self._views[node.id].last_as_leader[0] == node.term
        self.ensure(leads, f"entry {index} is committed first at a member that does not lead")
        states, holders = self._quorum_of(node, index, term)
        won = any(joint_vote(one.voters, one.voters_outgoing, holders) is VoteResult.WON for one in states)
        self.ensure(won, f"entry {index} is committed and not durable at a quorum")

    def _check_log(self, node: RawNode, view: View) -> None:
        """Check what is new in a log, and that nothing committed went."""
        log = node.log
        entries = log.entries
        known = view.entries
        if view.offset <= log.offset:
            del known[: log.offset - view.offset]
        else:
            known.clear()
        view.offset = log.offset
        shared = min(len(known), len(entries))
        if known[:shared] != entries[:shared]:
            shared = next(at for at in range(shared) if known[at] is not entries[at])
        previous = entries[shared - 1].term if shared else log.offset_term
        names = self._names
        for position in range(shared, len(entries)):
            entry = entries[position]
            if entry.index != log.offset + 1 + position:
                self.ensure(False, "an entry stands at a wrong place")
            name = (entry.index, entry.term)
            value = (previous, int(entry.type), entry.data)
            if names.setdefault(name, value) != value:
                self.ensure(False, f"logs do not match at {name}")
            if entry.index <= log.commit and self.committed[entry.index][0] != entry.term:
                self.ensure(False, f"committed entry {entry.index} was lost")
            previous = entry.term
        self.ensure(log.commit <= log.last, "committed entries were lost")
        known[shared:] = entries[shared:]

    def _check_leader(self, node: RawNode, view: View) -> None:
        log = node.log
        if self._leaders.setdefault(node.term, node.id) != node.id:
            self.ensure(False, f"two leaders in term {node.term}")
        if view.last_as_leader[0] != node.term:
            self._note(node.id, node.term)
            for index in range(log.offset + 1, self.commit_max + 1):
                term, committed_in = self.committed[index]
                self.ensure(
                    committed_in >= node.term or log.term(index) == term,
                    f"the leader of term {node.term} lacks entry {index}, committed in term {committed_in}",
                )
        else:
            self.ensure(log.last >= view.last_as_leader[1], "a leader dropped entries")
        view.last_as_leader = (node.term, log.last)
        if log.conf_change_index > log.applied:
            unapplied = log.entries[max(log.applied - log.offset, 0) :]
            own = [entry for entry in unapplied if entry.type and entry.term == node.term]
            self.ensure(len(own) <= 1, "a second membership change before the first is applied")
        matches = view.matches
        for other, progress in node._progress.items():
            self.ensure(progress.next > progress.match, "next is not above match")
            self.ensure(progress.match >= matches.get(other, 0), "match goes back")
            if progress.state is ProgressState.SNAPSHOT:
                self.ensure(progress.pending_snapshot <= log.commit, "a snapshot of what is not committed")
        view.matches = {other: progress.match for other, progress in node._progress.items()}
