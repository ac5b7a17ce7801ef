r"""Writes on their way through the log: who waits for which entry, and how a follower forwards them to the leader.

A client's proposal is answered by the member that took it, once that member has applied the entry itself: so a client
reads its own write there. Where a proposal waits (:class:`PendingProposals`)::

    waiting --(this member leads)---> own: by the index of its entry, in this term
       ^  \---(another leads)-------> sent: by the identity that its entry carries
       |                               former: by index and term, after this member stopped leading
       +--- the leader refused it, or its term is over and its entry was not applied

:class:`ProposalForwarding` brings what waits to the leader, and takes what comes from other members when this one
leads.

No proposal is done twice, and none is lost silently:

- A batch is sent to the leader *of a term*. Only the leader of that term takes it, and takes each batch once. So
  entries with the proposals of a term can only stand in the log as entries of that term.
- Terms in the log never go back. So when an entry of a later term is applied, what was proposed in an earlier term and
  was not applied before will never be: it is proposed again, and an election costs a client time but no error.
- Identities are never used again: the proposer's incarnation (random, drawn at its start) and a sequence number.
- What was proposed for the leader's own duties (``data`` None) is not proposed again: the next leader decides anew.
- When a snapshot takes the place of entries, the fate of what was proposed before it is unknown, and said to be.
"""

from __future__ import annotations

import struct
from collections import deque
from functools import partial
from typing import NamedTuple, TypeVar

from kvserver import errors, limits
from kvserver.errors import KvError
from kvserver.node.core import leader_calls, log_records
from kvserver.node.core.transport import Done, NotAskedError, Result, Transport
from kvserver.raft import Entry, ProposalDroppedError, RawNode, UncommittedLimitError

Proposal = tuple[bytes | None, object, Done | None, int]
"""What stands in the log (None: not to be proposed again), the parsed request, who waits, and since which tick."""

Place = TypeVar("Place", tuple[int, int], bytes)

_IDENTITY = struct.Struct(">QQ")  # incarnation, sequence number
_BATCH = struct.Struct("<QI")  # term, count; then the lengths

_NOT_TAKEN = (errors.NotLeaderError, NotAskedError)
"""Answers of a leader that say that a batch of proposals was not appended, and will not be."""


def encode_batch(term: int, datas: list[bytes]) -> bytes:
    """Encode proposals for the leader of ``term``."""
    lengths = struct.pack(f"<{len(datas)}I", *map(len, datas))
    return b"".join((_BATCH.pack(term, len(datas)), lengths, *datas))


def decode_batch(payload: bytes) -> tuple[int, list[bytes]]:
    """Decode a batch into its term and its entries' data.

    Raises:
        KvError: it is not a batch.
    """
    try:
        term, count = _BATCH.unpack_from(payload)
        lengths = struct.unpack_from(f"<{count}I", payload, _BATCH.size)
    except struct.error as error:
        raise KvError(f"kvserver: a batch of proposals of {len(payload)} bytes is cut off") from error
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
        raise KvError("kvserver: a batch of proposals is not of this format")
    if not all(log_records.is_forwardable(data[log_records.FORWARDED_BYTES :]) for data in datas):
        # In the log it would end every member that does not know it, at every start.
        raise errors.NotCapableError
    return term, datas


class PendingProposals:
    """Who waits for which entry.

    ``own`` is the hot path: ``Engine.propose`` writes it and ``EntryApplier.apply`` reads it, without a call.
    """

    def __init__(self, incarnation: int) -> None:
        self._incarnation = incarnation
        self._sequence = 0
        self.own: dict[int, Proposal] = {}
        self.waiting: deque[Proposal] = deque()
        self._former: dict[tuple[int, int], tuple[int, Proposal]] = {}  # by index and term: several may claim an index
        self._sent: dict[bytes, tuple[int, Proposal]] = {}
        self.elsewhere = False
        """Whether an entry may be waited for that this leader did not append itself: the one test of the hot path."""
        self._taken: dict[int, _Taken] = {}

    def __len__(self) -> int:
        return len(self.own) + self.forwarded_count

    @property
    def forwarded_count(self) -> int:
        """Proposals that depend on another leader."""
        return len(self.waiting) + len(self._former) + len(self._sent)

    @property
    def forwarded_bytes(self) -> int:
        """What the proposals that depend on another leader would write."""
        sent = (proposal for places in (self._former, self._sent) for _, proposal in places.values())
        return sum(len(data) for data, *_ in (*self.waiting, *sent) if data is not None)

    # -- the side that proposes -----------------------------------------------------------------------------------

    def batches(self, term: int) -> list[tuple[bytes, list[bytes]]]:
        """Turn what waits into batches for the leader of ``term``, each with the identities of its proposals."""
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
                    raise ValueError("a leader's own proposal is never sent to another")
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
        """Return whether somebody still waits for a proposal of a batch."""
        return any(identity in self._sent for identity in identities)

    def refused(self, identities: list[bytes]) -> None:
        """Note that the leader did not take a batch: its proposals wait again, ahead of those that came later."""
        again = [found[1] for identity in identities if (found := self._sent.pop(identity, None)) is not None]
        self.waiting.extendleft(reversed(again))

    def fail_sent(self, identities: list[bytes], error: KvError) -> None:
        """Answer a batch with an error."""
        for identity in identities:
            found = self._sent.pop(identity, None)
            if found is not None and found[1][2] is not None:
                found[1][2](error)

    def deposed(self, term: int) -> None:
        """Note that this member stopped leading ``term``: another leader may overwrite its entries."""
        for index, proposal in self.own.items():
            self._former[index, term] = term, proposal
        self.own.clear()
        self._taken.clear()
        self.elsewhere = True

    # -- applying -------------------------------------------------------------------------------------------------

    def find(self, entry: Entry) -> Proposal | None:
        """Return the proposal of an entry that this leader did not append, if there is one; it waits no longer."""
        former = self._former.pop((entry.index, entry.term), None)
        if former is not None:
            return former[1]
        if entry.type == 0 and entry.data[:1] == log_records.FORWARDED:
            found = self._sent.pop(entry.data[1:17], None)
            return None if found is None else found[1]
        self.elsewhere = bool(self._former or self._sent)
        return None

    def passed(self, term: int) -> None:
        """Note that an entry of ``term`` was applied: no proposal of an earlier term will be applied any more."""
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

    # -- endings --------------------------------------------------------------------------------------------------

    def expire(self, oldest: int) -> list[Proposal]:
        """Return the proposals that came at tick ``oldest`` or before; nobody waits for them any more."""
        overdue = []
        for index, proposal in self.own.items():
            if proposal[3] > oldest:
                break
            overdue.append(index)
        late = [self.own.pop(index) for index in overdue]
        if self.elsewhere or self.waiting:
            late += _pop_late(self._former, oldest)
            late += _pop_late(self._sent, oldest)
            if any(proposal[3] <= oldest for proposal in self.waiting):
                late += [proposal for proposal in self.waiting if proposal[3] <= oldest]
                self.waiting = deque(proposal for proposal in self.waiting if proposal[3] > oldest)
        return late

    def forget_former(self) -> list[Proposal]:
        """Return the proposals that wait for the entry of another leader; nobody waits for them any more."""
        ended = [proposal for places in (self._former, self._sent) for _, proposal in places.values()]
        self._former.clear()
        self._sent.clear()
        self.elsewhere = False
        return ended

    def clear(self) -> list[Proposal]:
        """Return all proposals; nobody waits for them any more."""
        ended = [*self.own.values(), *self.forget_former(), *self.waiting]
        self.own.clear()
        self.waiting.clear()
        return ended

    # -- the side that leads --------------------------------------------------------------------------------------

    def take(self, payload: bytes, term: int) -> list[bytes]:
        """Take a batch of another member, as the leader of ``term``.

        Returns:
            The data of the entries to append; nothing if this batch was taken, or refused, before.

        Raises:
            NotLeaderError: it was sent to the leader of another term.
        """
        addressed, datas = decode_batch(payload)
        if addressed != term:
            raise errors.NotLeaderError
        incarnation, sequence = _IDENTITY.unpack_from(datas[0], 1)
        taken = self._taken.get(incarnation)
        if taken is None:
            taken = self._taken[incarnation] = _Taken()
        return datas if taken.add(sequence) else []


def _pop_late(places: dict[Place, tuple[int, Proposal]], oldest: int) -> list[Proposal]:
    late = [place for place, (_, proposal) in places.items() if proposal[3] <= oldest]
    return [places.pop(place)[1] for place in late]


class _Taken:
    """Which batches of one member were taken, by their first sequence numbers: the newest, and a floor below them."""

    __slots__ = ("_floor", "_order", "_seen")

    def __init__(self) -> None:
        self._seen: set[int] = set()
        self._order: deque[int] = deque()
        self._floor = 0

    def add(self, sequence: int) -> bool:
        """Note a batch; return False if it was taken before, or is so old that nobody knows."""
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
    """Proposals between members: to the leader if another member leads, and into the log if this one does."""

    def __init__(self, raft: RawNode, proposals: PendingProposals) -> None:
        self._raft = raft
        self._proposals = proposals
        self._pause_until = 0
        self._doubtful: list[_Batch] = []
        self._doubtful_until = 0
        self.failed = 0
        """Proposals that the leader refused for good."""

    @property
    def is_due(self) -> bool:
        """Whether :meth:`send` may have something to do."""
        return bool(self._proposals.waiting or self._doubtful)

    def send(self, transport: Transport, now: int) -> None:
        """Hand the proposals that wait to the leader, which may be this member."""
        if self._doubtful and now >= self._doubtful_until:
            self._send_again(transport, now)
        raft = self._raft
        if raft.is_leader:
            self._append_own()
        elif raft.leader_id and now >= self._pause_until:
            for payload, identities in self._proposals.batches(raft.term):
                batch = _Batch(raft.term, payload, identities)
                transport.call(raft.leader_id, leader_calls.PROPOSE, payload, partial(self._answered, batch, now))

    def _send_again(self, transport: Transport, now: int) -> None:
        """Send the batches again that may not have arrived.

        The leader of the term takes each batch once.
        An error now does not tell whether the leader took the batch the first time. So a batch is sent again until it
        succeeds, the term ends, or nobody waits for its proposals any more.
        """
        doubtful, self._doubtful = self._doubtful, []
        self._doubtful_until = now + 1
        raft = self._raft
        for batch in doubtful:
            if batch.term == raft.term and self._proposals.wait_for(batch.identities):
                if raft.leader_id:
                    transport.call(
                        raft.leader_id, leader_calls.PROPOSE, batch.payload, partial(self._answered_again, batch)
                    )
                else:
                    self._doubtful.append(batch)

    def _answered_again(self, batch: _Batch, result: Result) -> None:
        if isinstance(result, KvError):
            self._doubtful.append(batch)

    def _append_own(self) -> None:
        waiting = self._proposals.waiting
        while waiting:
            data = waiting[0][0]
            assert data is not None
            try:
                index = self._raft.propose(data)
            except ProposalDroppedError:
                return  # leadership is being handed over, or the log is full: a tick or the next leader helps
            self._proposals.own[index] = waiting.popleft()

    def _answered(self, batch: _Batch, now: int, result: Result) -> None:
        """Handle the leader's answer to a batch that was sent at tick ``now``."""
        if isinstance(result, _NOT_TAKEN):
            self._proposals.refused(batch.identities)
            self._pause_until = now + 1  # until then the leader would refuse it again
        elif isinstance(result, errors.TimeoutConnectionLostError):
            self._doubtful.append(batch)
        elif isinstance(result, KvError):
            self.failed += len(batch.identities)
            self._proposals.fail_sent(batch.identities, result)

    def leader_changed(self) -> None:
        """Note that there is another leader to ask."""
        self._pause_until = 0

    def take(self, payload: bytes) -> Result:
        """Append a batch that another member sent to the leader; return the answer for that member."""
        raft = self._raft
        if not raft.is_leader:
            return errors.NotLeaderError()
        try:
            datas = self._proposals.take(payload, raft.term)
            if datas:
                raft.propose_batch(datas)
        except UncommittedLimitError:
            return errors.TooManyRequestsError()
        except ProposalDroppedError:
            return errors.NotLeaderError()
        except KvError as error:
            return error
        return b""
