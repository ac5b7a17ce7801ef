r"""Pending proposals, and their forwarding from followers to the leader.

The member that accepted a proposal responds only after it has applied the entry itself, which gives read-your-writes on
that member. The states of a proposal (:class:`PendingProposals`)::

    waiting --(this member leads)---> own: keyed by entry index, in this term
       ^  \---(another leads)-------> sent: keyed by the proposal id in its entry
       |                               former: keyed by index and term, after this member lost leadership
       +--- the leader rejected it, or its term ended and its entry was not applied

:class:`ProposalForwarding` sends waiting proposals to the leader, and on the leader appends those of the followers.

No proposal is applied twice, and none is lost silently:

- A batch is addressed to the leader *of a term*. Only that leader accepts it, and only once. So a proposal sent in a
  term can only appear in the log as an entry of that term.
- Terms in the log never decrease. Once an entry of a later term is applied, unapplied proposals of earlier terms never
  will be. They are proposed again, so an election delays a client but causes no error.
- Proposal ids are unique: the proposer's incarnation (chosen randomly at startup) and a sequence number.
- Leader-only proposals (``data`` is None) are not retried: the next leader decides again.
- When a snapshot replaces entries, earlier proposals fail with an error that says that their outcome is unknown.
"""

from __future__ import annotations

import struct
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import NamedTuple, TypeVar

from kvserver import errors, limits
from kvserver.errors import KvError
from kvserver.node.core import leader_calls, log_records
from kvserver.node.core.transport import Done, NotSentError, Result, Transport
from kvserver.raft import Entry, ProposalDroppedError, RawNode, UncommittedLimitError

Proposal = tuple[bytes | None, object, Done | None, int]
"""The entry data (None if it must not be retried), the parsed request, the completion and the arrival tick."""

Place = TypeVar("Place", tuple[int, int], bytes)

_IDENTITY = struct.Struct(">QQ")  # incarnation, sequence number
_BATCH = struct.Struct("<QI")  # term, number of proposals (their lengths follow)

_NOT_TAKEN = (errors.NotLeaderError, NotSentError)
"""Errors that guarantee that a batch of proposals was not appended and never will be."""


def encode_batch(term: int, datas: list[bytes]) -> bytes:
    """Encode proposals for the leader of ``term``."""
    lengths = struct.pack(f"<{len(datas)}I", *map(len, datas))
    return b"".join((_BATCH.pack(term, len(datas)), lengths, *datas))


def decode_batch(payload: bytes) -> tuple[int, list[bytes]]:
    """Decode a batch into its term and the data of its entries.

    Raises:
        KvError: the batch is malformed.
    """
    try:
        term, count = _BATCH.unpack_from(payload)
        lengths = struct.unpack_from(f"<{count}I", payload, _BATCH.size)
    except struct.error as error:
        raise KvError(f"kvserver: a batch of proposals of {len(payload)} bytes is truncated") from error
    position = _BATCH.size + 4 * count
    datas = []
    for length in lengths:
        datas.append(payload[position : position + length])
        position += length
    if (
        not count
        or position != len(payload)
        or any(data[:1] != log_records.FORWARDED or len(data) < 18 for data in datas)
    ):
        raise KvError("kvserver: a batch of proposals is malformed")
    if not all(log_records.is_forwardable(data[log_records.FORWARDED_BYTES :]) for data in datas):
        # Reject an entry of an unknown kind here. Once in the log, the entry would crash every member that does not
        # support its kind, and would crash them again at every restart.
        raise errors.NotCapableError
    return term, datas


def _has_membership_entry(batch: bytes) -> bool:
    _, datas = decode_batch(batch)
    return any(data.startswith(log_records.MEMBERSHIP_KINDS, log_records.FORWARDED_BYTES) for data in datas)


class PendingProposals:
    """Matches log entries to the proposals waiting for them.

    ``own`` is on the hot path: ``Engine.propose`` and ``EntryApplier.apply`` access it directly.
    """

    def __init__(self, incarnation: int) -> None:
        self._incarnation = incarnation
        self._sequence = 0
        self.own: dict[int, Proposal] = {}
        self.waiting: deque[Proposal] = deque()
        # The keys are (index, term) pairs, because the same index can be used again in a later term.
        self._former: dict[tuple[int, int], tuple[int, Proposal]] = {}
        self._sent: dict[bytes, tuple[int, Proposal]] = {}
        self.elsewhere = False
        """Whether proposals outside ``own`` may be waiting for an entry. The hot path checks only this flag."""
        self._taken: dict[int, _SeenBatches] = {}
        self.forwarded_bytes = 0
        """The total size of the proposals outside ``own``. It is a running sum, because each write reads it."""

    def __len__(self) -> int:
        return len(self.own) + self.forwarded_count

    @property
    def forwarded_count(self) -> int:
        """The number of proposals that depend on another leader."""
        return len(self.waiting) + len(self._former) + len(self._sent)

    def _release(self, proposal: Proposal) -> Proposal:
        """Stop counting a proposal in ``forwarded_bytes``, and return it."""
        self.forwarded_bytes -= _size_of(proposal)
        return proposal

    # -- proposing ------------------------------------------------------------------------------------------------

    def add_waiting(self, proposal: Proposal) -> None:
        """Queue a new proposal for the leader."""
        self.waiting.append(proposal)
        self.forwarded_bytes += _size_of(proposal)

    def appended(self, index: int) -> None:
        """Record that this member has appended the first waiting proposal to its own log."""
        self.own[index] = self._release(self.waiting.popleft())

    def batches(self, term: int) -> list[tuple[bytes, list[bytes]]]:
        """Group the waiting proposals into batches for the leader of ``term``, each with its proposal ids."""
        waiting = self.waiting
        batches = []
        while waiting:
            datas: list[bytes] = []
            identities: list[bytes] = []
            size = 0
            while waiting:
                proposal = waiting[0]
                data = proposal[0]
                if data is None:
                    raise ValueError("a leader-only proposal must never be forwarded")
                if datas and size + len(data) > limits.RAFT_MESSAGE_BYTES_MAX:
                    break
                waiting.popleft()
                self._sequence += 1
                identity = _IDENTITY.pack(self._incarnation, self._sequence)
                self._sent[identity] = term, proposal
                identities.append(identity)
                datas.append(log_records.FORWARDED + identity + data)
                size += len(data)
            batches.append((encode_batch(term, datas), identities))
        self.elsewhere = True
        return batches

    def wait_for(self, identities: list[bytes]) -> bool:
        """Return whether any proposal of a batch is still pending."""
        return any(identity in self._sent for identity in identities)

    def refused(self, identities: list[bytes]) -> None:
        """Requeue the proposals of a batch that the leader rejected, ahead of newer ones."""
        again = [found[1] for identity in identities if (found := self._sent.pop(identity, None)) is not None]
        self.waiting.extendleft(reversed(again))

    def fail_sent(self, identities: list[bytes], error: KvError) -> None:
        """Fail the proposals of a batch."""
        for identity in identities:
            if identity not in self._sent:
                continue
            _term, proposal = self._sent.pop(identity)
            _data, _request, done, _tick = self._release(proposal)
            if done is not None:
                done(error)

    def deposed(self, term: int) -> None:
        """Record that this member lost the leadership of ``term``, so another leader may overwrite its entries."""
        for index, proposal in self.own.items():
            self._former[index, term] = term, proposal
            self.forwarded_bytes += _size_of(proposal)
        self.own.clear()
        self._taken.clear()
        self.elsewhere = True

    # -- applying -------------------------------------------------------------------------------------------------

    def find(self, entry: Entry) -> Proposal | None:
        """Remove and return the proposal for an entry that is not in ``own``, or return None."""
        former = self._former.pop((entry.index, entry.term), None)
        if former is not None:
            return self._release(former[1])
        if entry.type == 0 and entry.data[:1] == log_records.FORWARDED:
            found = self._sent.pop(entry.data[1:17], None)
            return None if found is None else self._release(found[1])
        self.elsewhere = bool(self._former or self._sent)
        return None

    def passed(self, term: int) -> None:
        """Record that an entry of ``term`` was applied, and retry the proposals of earlier terms, which are lost."""
        lost = [place for place, (proposed, _) in self._former.items() if proposed < term]
        self._propose_again([self._former.pop(place)[1] for place in lost])
        unseen = [identity for identity, (proposed, _) in self._sent.items() if proposed < term]
        self._propose_again([self._sent.pop(identity)[1] for identity in unseen])
        self.elsewhere = bool(self._former or self._sent)

    def _propose_again(self, proposals: list[Proposal]) -> None:
        for proposal in proposals:
            if proposal[0] is not None:
                self.waiting.append(proposal)
            elif proposal[2] is not None:
                proposal[2](errors.LeaderChangedError())

    # -- timeouts and shutdown ------------------------------------------------------------------------------------

    def expire(self, oldest: int) -> list[Proposal]:
        """Remove and return the proposals that arrived at or before tick ``oldest``."""
        overdue = []
        for index, proposal in self.own.items():
            if proposal[3] > oldest:
                break
            overdue.append(index)
        late = [self.own.pop(index) for index in overdue]
        if self.elsewhere or self.waiting:
            late += map(self._release, _pop_late(self._former, oldest))
            late += map(self._release, _pop_late(self._sent, oldest))
            if any(proposal[3] <= oldest for proposal in self.waiting):
                late += [self._release(proposal) for proposal in self.waiting if proposal[3] <= oldest]
                self.waiting = deque(proposal for proposal in self.waiting if proposal[3] > oldest)
        return late

    def forget_former(self) -> list[Proposal]:
        """Remove and return the proposals that wait for another leader's entry."""
        ended = [self._release(proposal) for places in (self._former, self._sent) for _, proposal in places.values()]
        self._former.clear()
        self._sent.clear()
        self.elsewhere = False
        return ended

    def clear(self) -> list[Proposal]:
        """Remove and return all proposals."""
        ended = [*self.own.values(), *self.forget_former(), *self.waiting]
        self.own.clear()
        self.waiting.clear()
        self.forwarded_bytes = 0
        return ended

    # -- leading --------------------------------------------------------------------------------------------------

    def take(self, payload: bytes, term: int) -> list[bytes]:
        """Accept a follower's batch as the leader of ``term``.

        Returns:
            The data of the entries to append; empty if this batch was already accepted or rejected.

        Raises:
            NotLeaderError: the batch is addressed to the leader of another term.
        """
        addressed, datas = decode_batch(payload)
        if addressed != term:
            raise errors.NotLeaderError
        incarnation, sequence = _IDENTITY.unpack_from(datas[0], 1)
        taken = self._taken.get(incarnation)
        if taken is None:
            taken = self._taken[incarnation] = _SeenBatches()
        return datas if taken.add(sequence) else []


def _size_of(proposal: Proposal) -> int:
    return len(proposal[0] or b"")


def _pop_late(places: dict[Place, tuple[int, Proposal]], oldest: int) -> list[Proposal]:
    late = [place for place, (_, proposal) in places.items() if proposal[3] <= oldest]
    return [places.pop(place)[1] for place in late]


class _SeenBatches:
    """Deduplicates one follower's batches by first sequence number: a set of recent numbers above a floor."""

    __slots__ = ("_floor", "_order", "_seen")

    def __init__(self) -> None:
        self._seen: set[int] = set()
        self._order: deque[int] = deque()
        self._floor = 0

    def add(self, sequence: int) -> bool:
        """Record a batch; return False if it is a duplicate, or too old to tell."""
        if sequence <= self._floor or sequence in self._seen:
            return False
        self._seen.add(sequence)
        self._order.append(sequence)
        if len(self._order) > limits.FORWARDED_MAX:
            oldest = self._order.popleft()
            self._seen.remove(oldest)
            self._floor = max(self._floor, oldest)
        return True


class _Batch(NamedTuple):
    """Proposals that were sent to the leader of a term."""

    term: int
    payload: bytes
    identities: list[bytes]


class ProposalForwarding:
    """Forwards proposals to the leader, or appends them to the log if this member is the leader."""

    def __init__(self, raft: RawNode, proposals: PendingProposals, wake: Callable[[], None] = lambda: None) -> None:
        self._raft = raft
        self._proposals = proposals
        self._wake = wake
        self._backoff_until = 0
        self._unconfirmed: list[_Batch] = []
        self._resend_at = 0
        self.failed = 0
        """The number of proposals that the leader rejected permanently."""

    @property
    def is_due(self) -> bool:
        """Whether :meth:`send` may have something to do."""
        return bool(self._proposals.waiting or self._unconfirmed)

    def send(self, transport: Transport, now: int) -> None:
        """Send the waiting proposals to the leader, which may be this member."""
        if self._unconfirmed and now >= self._resend_at:
            self._resend(transport, now)
        raft = self._raft
        if raft.is_leader:
            self._append_own()
        elif raft.leader_id and now >= self._backoff_until:
            for payload, identities in self._proposals.batches(raft.term):
                batch = _Batch(raft.term, payload, identities)
                transport.call(raft.leader_id, leader_calls.PROPOSE, payload, partial(self._on_response, batch, now))

    def _resend(self, transport: Transport, now: int) -> None:
        """Resend the batches that may not have arrived; the term's leader deduplicates them.

        An error on a retry does not reveal whether the first attempt was accepted. So a batch is resent until it
        succeeds, the term ends, or none of its proposals is pending.
        """
        unconfirmed, self._unconfirmed = self._unconfirmed, []
        self._resend_at = now + 1
        raft = self._raft
        for batch in unconfirmed:
            if batch.term == raft.term and self._proposals.wait_for(batch.identities):
                if raft.leader_id:
                    transport.call(
                        raft.leader_id, leader_calls.PROPOSE, batch.payload, partial(self._on_retry_response, batch)
                    )
                else:
                    self._unconfirmed.append(batch)

    def _on_retry_response(self, batch: _Batch, result: Result) -> None:
        if isinstance(result, KvError):
            self._unconfirmed.append(batch)

    def _append_own(self) -> None:
        waiting = self._proposals.waiting
        while waiting:
            data = waiting[0][0]
            assert data is not None
            try:
                index = self._raft.propose(data)
            except ProposalDroppedError:
                # Leadership is being transferred, or too much of the log is uncommitted. The proposal is retried on the
                # next tick or with the next leader.
                return
            self._proposals.appended(index)

    def _on_response(self, batch: _Batch, now: int, result: Result) -> None:
        """Handle the leader's response to a batch sent at tick ``now``."""
        if isinstance(result, _NOT_TAKEN):
            self._proposals.refused(batch.identities)
            if batch.term == self._raft.term:
                # Wait for the next tick, because the same leader would reject an immediate retry too.
                self._backoff_until = now + 1
            else:
                # The term has changed, so retry immediately: the new leader may accept the proposals.
                self._wake()
        elif isinstance(result, errors.TimeoutConnectionLostError):
            self._unconfirmed.append(batch)
        elif isinstance(result, KvError):
            self.failed += len(batch.identities)
            self._proposals.fail_sent(batch.identities, result)

    def leader_changed(self) -> None:
        """Reset the backoff after a leader change."""
        self._backoff_until = 0

    def take(self, payload: bytes, *, is_busy: bool) -> Result:
        """Append a batch forwarded by a follower, and return the response.

        An overloaded leader (``is_busy``) accepts only a batch that contains an entry which a member needs.
        """
        raft = self._raft
        if not raft.is_leader:
            return errors.NotLeaderError()
        try:
            if is_busy and not _has_membership_entry(payload):
                return errors.TooManyRequestsError()
            datas = self._proposals.take(payload, raft.term)
            if datas:
                raft.propose_batch(datas)
        except UncommittedLimitError:
            return errors.TooManyRequestsError()
        except ProposalDroppedError:
            return errors.NotLeaderError()
        except KvError as error:
            return error.as_result()
        return b""
