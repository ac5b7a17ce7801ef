"""How far a consumer group is in one shard: the record in the shard's key, and the books of the member that has it.

The record is JSON that people can read:

- ``offset``: everything up to this revision is handled;
- ``left``, if something beyond the offset is handled: a bit for each revision after the offset, set where something is
  left to do, up to the last revision that was handed out. Base64 of bitarray's compressed form (``sc_encode``);
- ``tries``: how often the messages that failed did so, by id;
- ``owner``: the fencing token of the member that works on the shard, removed when that member lets go;
- ``ahead``: how many messages the owner may hand out before it writes the record again;
- ``alone``: the message that is in hand when messages are handed out one at a time, see below.

Set bits stand for what is *left*, not for what is handled. Most revisions belong to other shards and other programs,
and have nothing to do here; what is left is at most :data:`LEFT_MAX` messages. So the field stays below 4 KiB however
far the messages lie apart. When more is left, or the oldest of it lies :data:`SPAN_MAX` revisions back, the shard
waits: a record that forgot something would hand it out again, or lose it.

Members that only know ``offset``, ``tries`` and ``owner`` leave ``left`` out of what they write. Then all messages
after the offset come again, which is allowed; none is lost.

Order: messages with the same key begin with the same 8 hexadecimal digits and are in hand one after the other, in their
order. Nothing else waits for a slow message, or for one that is to be tried again.

A member that died may have been killed by a message. What it may have had in hand is under suspicion: those messages
are handed out alone in the process, and the record names each one before. So after the next death it is known which
message it was; it is counted as a failed try.

What must not live here: the loop, the clock, the store.
"""

from __future__ import annotations

import json
from base64 import b64decode, b64encode
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from types import MappingProxyType

from bitarray.util import sc_decode, sc_encode, zeros

from recipes.pubsub.keys import KEY_DIGITS
from recipes.pubsub.subscriber import Message

LEFT_MAX = 1000
"""Messages of a shard that are in hand, fail or wait behind such a one, before the shard waits: 4 KiB of the record."""

SPAN_MAX = 1 << 24
"""Revisions between the oldest of them and the newest: 2 MiB of bits for a moment, whenever the record is written."""

FAILING_MAX = 100
"""Messages that wait for another try before their shard waits: when all fail, the fault is not the messages'."""

AHEAD_MIN = 16
AHEAD_MAX = 512
"""Messages handed out before the record says so. More when they are handled fast, so that nobody waits for a write; few
when they are slow, since after a death that many are under suspicion."""

READ_MAX = 1000
"""Messages read and not handed out, before reading pauses."""

READ_BYTES_MAX = 4 * 1024 * 1024
"""The same in bytes."""


@dataclass(frozen=True, slots=True)
class ShardProgress:
    """The record in a shard's key.

    Attributes:
        offset: Everything up to this revision is handled.
        left: Revisions after the offset where something is left to do, in order; all others up to ``through`` are done.
        through: The last revision that was handed out, the offset when nothing after it was.
        tries: How often messages failed, by id.
        owner: The fencing token of the member that has the shard, 0 when nobody has.
        alone: The message that is handed out alone, empty when several may be in hand.
        ahead: How many messages beyond ``through`` the owner may have handed out.
    """

    offset: int
    left: Sequence[int] = ()
    through: int = 0
    tries: Mapping[str, int] = field(default_factory=lambda: MappingProxyType({}))
    owner: int = 0
    alone: str = ""
    ahead: int = 0

    def has_handled(self, offset: int) -> bool:
        """Return whether the shard's messages with this offset are handled."""
        return offset <= self.offset or (offset <= self.through and offset not in self.left)

    def encode(self) -> bytes:
        """Return the record.

        >>> ShardProgress(7, left=(8, 9, 12), through=14).encode()
        b'{"offset": 7, "tries": {}, "left": "AQcBEwA="}'
        """
        record: dict[str, object] = {"offset": self.offset, "tries": dict(self.tries)}
        if self.owner:
            record["owner"] = self.owner
            record["ahead"] = self.ahead
        if self.left:
            bits = zeros(self.through - self.offset, "little")
            bits[[revision - self.offset - 1 for revision in self.left]] = 1
            record["left"] = b64encode(sc_encode(bits)).decode()
        if self.alone:
            record["alone"] = self.alone
        return json.dumps(record).encode()

    @classmethod
    def decode(cls, record: bytes) -> ShardProgress:
        """Read a record.

        Raises:
            ValueError: it is none.
        """
        try:
            parsed = json.loads(record)
            offset = int(parsed["offset"])
            tries = {str(name): int(count) for name, count in parsed["tries"].items()}
            left: list[int] = []
            through = offset
            if "left" in parsed:
                bits = sc_decode(b64decode(parsed["left"], validate=True))
                left = [offset + 1 + place for place in bits.search(1)]
                through += len(bits)
            owner, alone = int(parsed.get("owner", 0)), str(parsed.get("alone", ""))
            # Members of the first release have one message in hand, and do not say so.
            return cls(offset, left, through, tries, owner, alone, int(parsed.get("ahead", 1 if owner else 0)))
        except (KeyError, TypeError, AttributeError, StopIteration) as error:
            raise ValueError(f"no progress of a consumer group: {record[:80]!r} ({error!r})") from error


@dataclass(frozen=True, slots=True)
class Aside:
    """A message to put aside: how often it failed, and why the last time."""

    message: Message
    tries: int
    reason: str


class Backlog:
    """What a member knows of a shard's messages: read, in hand, failing, or handled out of order.

    Args:
        progress: The record as it was found.
        tries_max: So many failures, and a message is put aside.

    Attributes:
        in_hand: The messages that a handler has, by id.
        aside: Messages that failed too often; who takes one out calls :meth:`was_put_aside`.
        ended: Revived messages that are settled: their keys are to go together with the next record; see
            :meth:`forget`.
        settled: The offset and the number of messages of each revision that was completed; the caller empties it.
    """

    def __init__(self, progress: ShardProgress, *, tries_max: int) -> None:
        self.in_hand: dict[str, Message] = {}
        self.aside: deque[Aside] = deque()
        self.ended: deque[Message] = deque()
        self.settled: list[tuple[int, int]] = []
        self._sizes: dict[int, int] = {}
        self._revived: set[tuple[str, int]] = set()
        self._knows_revived = False
        self._tries_max = tries_max
        self._taken_over_at = 0
        self._tries = dict(progress.tries)
        self._through = max(progress.through, progress.offset)
        self._left = dict.fromkeys(progress.left, 0)
        """Messages to be settled by revision, oldest first; 0 for those that the record has and nobody read yet."""
        self._known_through = self._through
        self._unread = deque(progress.left)
        self._read: deque[list[Message]] = deque()
        self._read_count = 0
        self._read_bytes = 0
        self._free: deque[Message] = deque()
        self._behind: dict[str, deque[Message]] = {}
        self._open = 0
        self._failing = 0
        self._admitted = 0
        self._admitted_stored = 0
        self._died = progress.owner != 0
        self._guessing = self._died and not progress.alone
        if progress.alone:  # it was in hand, nothing else was
            self._tries[progress.alone] = self._tries.get(progress.alone, 0) + 1
        self._suspects_ahead = progress.ahead
        self._ahead = AHEAD_MIN
        self._suspects: set[str] = set()
        self._alone = ""
        self._isolated: Message | None = None
        """The suspect that is named, until it is handed out."""
        self._alone_stored = ""
        self._written = ("", 0, AHEAD_MIN)
        self._unseen = set(self._tries)

    def taken_over(self, revision: int) -> None:
        """Note that the first record that :meth:`progress` returned is written, at this revision."""
        self._taken_over_at = revision
        self.stored()

    # reading

    @property
    def is_full(self) -> bool:
        """Whether enough is read for now."""
        return self._read_count >= READ_MAX or self._read_bytes >= READ_BYTES_MAX

    def read(self, messages: list[Message]) -> None:
        """Take note of all messages of the next revision."""
        self._read.append(messages)
        self._read_count += len(messages)
        self._read_bytes += sum(len(message.value) for message in messages)

    def read_through(self, revision: int) -> None:
        """Take note that there are no more messages up to a revision than were read."""
        if not self._read:
            self._forget_before(revision + 1)
            if not self._left:
                self._through = max(self._through, revision)
            if revision >= self._taken_over_at and self._knows_revived:
                for message_id in self._unseen:
                    del self._tries[message_id]
                self._unseen.clear()

    def revive(self, messages: Iterable[Message], *, are_all: bool) -> None:
        """Take messages that were put aside and are to be handled once more; those that are known already are skipped.

        Each is handed out alone: it may be one that its handlers died of.

        Args:
            messages: The messages.
            are_all: Whether there are no others.
        """
        for message in messages:
            if (message.id, message.offset) in self._revived:
                continue
            self._revived.add((message.id, message.offset))
            self._unseen.discard(message.id)
            if self._may_be_handed_out(message):
                self._line_up(message)
        self._knows_revived = are_all

    def forget(self, message: Message) -> None:
        """Note that the key of a revived message is gone."""
        self._revived.discard((message.id, message.offset))

    def _forget_before(self, revision: int) -> None:
        """Forget messages that the record has as left, and that were trimmed: they will not come."""
        while self._unread and self._unread[0] < revision:
            del self._left[self._unread.popleft()]

    # handing out

    def take(self) -> Message | None:
        """Return the next message to handle, None when there is none or the shard has to wait."""
        while not self._free and self._read:
            self._forget_before(self._read[0][0].offset)  # first, or a deleted message could count against SPAN_MAX
            if not self._may_go_on():
                break
            self._admit(self._read.popleft())
        if self._alone != self._alone_stored:
            return None
        message, self._isolated = self._isolated, None
        if not self._alone and self._free and self._free[0].id not in self._suspects:
            message = self._free.popleft()
        if message is not None:
            self.in_hand[message.id] = message
        return message

    @property
    def suspect(self) -> Message | None:
        """The next message, if it waits for :meth:`isolate`."""
        waits = self._free and self._free[0].id in self._suspects and not (self.in_hand or self._alone)
        return self._free[0] if waits else None

    def isolate(self) -> None:
        """Name the :attr:`suspect` in the next record, and hand it out then; call it when nothing else runs."""
        if self.suspect is not None:
            self._isolated = self._free.popleft()
            self._alone = self._isolated.id

    @property
    def is_isolating(self) -> bool:
        """Whether a death would be blamed on a message of this shard."""
        return bool(self._alone or self._alone_stored)

    @property
    def must_be_stored(self) -> bool:
        """Whether messages wait until the record is written."""
        ahead = self._admitted - self._admitted_stored
        return ahead >= self._ahead // 2 or self._alone != self._alone_stored or self.has_more

    @property
    def has_more(self) -> bool:
        """Whether more has ended than is stored together with the next record."""
        return bool(self.aside or self.ended)

    def _may_go_on(self) -> bool:
        ahead = self._admitted - self._admitted_stored
        if self._open >= LEFT_MAX or self._failing >= FAILING_MAX or ahead >= self._ahead:
            return False
        return not self._left or self._read[0][0].offset - next(iter(self._left)) < SPAN_MAX

    def _admit(self, messages: list[Message]) -> None:
        """Enter the messages of a revision into the books, and let those go out that need not wait."""
        self._read_count -= len(messages)
        self._read_bytes -= sum(len(message.value) for message in messages)
        offset = messages[0].offset
        if self._unread and self._unread[0] == offset:
            self._unread.popleft()
        elif offset <= self._known_through:
            return  # handled by an earlier owner
        self._left[offset] = self._sizes[offset] = len(messages)
        self._through = max(self._through, offset)
        self._open += len(messages)
        self._admitted += len(messages)
        if self._died and offset > self._known_through:
            self._died = self._suspects_ahead > 0 and offset <= self._taken_over_at
            self._suspects_ahead -= len(messages)
        for message in messages:
            self._unseen.discard(message.id)
            if not self._died or self._examine(message):
                self._line_up(message)

    def _line_up(self, message: Message) -> None:
        """Let a message go out when those before it with the same key are settled."""
        behind = self._behind.get(message.id[:KEY_DIGITS])
        if behind is None:
            self._behind[message.id[:KEY_DIGITS]] = deque()
            self._free.append(message)
        else:
            behind.append(message)

    def _examine(self, message: Message) -> bool:
        """Look at a message that the last owner may have died of; return whether to hand it out again."""
        if not self._may_be_handed_out(message):
            return False
        if self._guessing:
            self._guessing = False
            # The oldest in hand, as a rule. A guess is made once, and never costs a message its last try.
            if message.id not in self._tries and self._tries_max > 1:
                self._tries[message.id] = 1
        return True

    def _may_be_handed_out(self, message: Message) -> bool:
        """Suspect a message, and put it aside if its handlers died too often."""
        self._suspects.add(message.id)
        tries = self._tries.get(message.id, 0)
        if tries < self._tries_max:
            return True
        self.aside.append(Aside(message, tries, "the members that handled it died"))
        return False

    # settling

    def tries(self, message: Message) -> int:
        """Return how often a message failed."""
        return self._tries.get(message.id, 0)

    def done(self, message: Message) -> None:
        """Note that a message is handled."""
        self._let_go(message)
        self._settle(message)
        self._next_behind(message)

    def failed(self, message: Message, reason: str, *, final: bool = False) -> bool:
        """Note that a message failed; return whether to call :meth:`retry` after a pause. If not, it is in
        ``aside``."""
        self._let_go(message)
        tries = self._tries[message.id] = self._tries.get(message.id, 0) + 1
        if final or tries >= self._tries_max:
            self.aside.append(Aside(message, tries, reason))
            self._next_behind(message)
            return False
        self._failing += 1
        return True

    def retry(self, message: Message) -> None:
        """Hand a failed message out again."""
        self._failing -= 1
        self._free.appendleft(message)

    def give_back(self, message: Message) -> None:
        """Take back a message that was neither handled nor failed, to hand it out again."""
        self._let_go(message)
        self._free.appendleft(message)

    def was_put_aside(self, message: Message) -> None:
        """Note that a message of ``aside`` is written as a dead letter together with the next record."""
        self._settle(message)

    def _let_go(self, message: Message) -> None:
        del self.in_hand[message.id]
        self._suspects.discard(message.id)
        if self._alone == message.id:
            self._alone = ""

    def _settle(self, message: Message) -> None:
        self._tries.pop(message.id, None)
        if (message.id, message.offset) in self._revived:
            self.ended.append(message)
            return
        self._open -= 1
        left = self._left[message.offset] - 1
        if left:
            self._left[message.offset] = left
        else:
            del self._left[message.offset]
            self.settled.append((message.offset, self._sizes.pop(message.offset)))

    def _next_behind(self, message: Message) -> None:
        key = message.id[:KEY_DIGITS]
        behind = self._behind[key]
        if behind:
            self._free.appendleft(behind.popleft())
        else:
            del self._behind[key]

    # storing

    def progress(self, owner: int) -> ShardProgress:
        """Return the record to write.

        Args:
            owner: The fencing token of the member that has the shard, 0 when it lets go.
        """
        used, ahead = self._admitted - self._admitted_stored, self._ahead
        if used >= ahead // 2:
            ahead = min(2 * ahead, AHEAD_MAX)
        elif used < ahead // 8:
            ahead = max(ahead // 2, AHEAD_MIN)
        alone = self._alone if owner else ""  # a member that lets go did not die of it
        self._written = (alone, self._admitted, ahead)
        left = tuple(self._left)
        offset = left[0] - 1 if left else self._through
        return ShardProgress(offset, left, self._through, dict(self._tries), owner, alone, ahead if owner else 0)

    def stored(self) -> None:
        """Note that the record that :meth:`progress` returned last is written."""
        self._alone_stored, self._admitted_stored, self._ahead = self._written
