"""A consumer group's progress in one shard: the committed record, and the owner's in-memory backlog.

The record is human-readable JSON:

- ``offset``: all messages up to this revision are processed;
- ``left``, if messages beyond the offset are processed: a bitmap of the revisions from the offset to the last delivered
  one, set where messages are pending. Base64 of bitarray's compressed form (``sc_encode``);
- ``far``, if the last delivered revision is more than :data:`SPAN_MAX` after the offset, as after a restore: the bitmap
  then ends early, and this field continues it. Base64 of varints: the distance to each further pending revision, and
  finally to the last delivered one;
- ``tries``: the number of failed attempts, and of those that are counted in advance, by message id;
- ``owner``: the fencing token of the shard's owner, removed when the owner releases the shard;
- ``ahead``: how many messages the owner may deliver before it commits again;
- ``alone``, from members before 0.6.0: a message whose attempt is counted if the owner dies.

Set bits mark *pending* revisions, not processed ones. Most revisions belong to other shards or programs, and at most
:data:`LEFT_MAX` messages are pending, so the bitmap stays below 4 KiB. If more are pending, the shard pauses:
otherwise it could repeat or lose messages.

Older members ignore ``far``, and the oldest also ``left``. They redeliver all messages after the part that they
understand, which is allowed; none is lost.

Ordering: messages with the same key share their first 8 hexadecimal digits and are delivered sequentially, in order. No
other message waits for a slow message or a retry.

A member may have been killed by a poison message, and any message that it may have had in flight could be the one. The
next attempt of each is counted in the record before it is delivered, and needs the consent of
:mod:`recipes._core.crash_isolation`. The shard's other messages do not wait for that.

This module must not use the event loop, the clock or the store.
"""

from __future__ import annotations

import json
from base64 import b64decode, b64encode
from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import accumulate, pairwise
from types import MappingProxyType
from typing import NamedTuple

from bitarray.util import sc_decode, sc_encode, zeros

from kvserver.proto.conventions import varint
from recipes._core.crash_isolation import Suspicion
from recipes.pubsub.keys import KEY_DIGITS
from recipes.pubsub.subscriber import Message

LEFT_MAX = 1000
"""Maximum in-flight, failing or blocked messages before the shard pauses. Bounds the record to 4 KiB."""

SPAN_MAX = 1 << 24
"""Maximum revisions in the bitmap. Each commit briefly needs it uncompressed, which takes up to 2 MiB."""

FAILING_MAX = 100
"""Maximum messages awaiting a retry before the shard pauses. If all messages fail, the cause lies elsewhere."""

AHEAD_MIN = 16
AHEAD_MAX = 512
"""Messages delivered ahead of the committed record. The window grows for fast handlers, so that they do not wait for
commits, and shrinks for slow ones, because after a crash all these messages are suspects.
"""

READ_MAX = 1000
"""Maximum prefetched messages before reading pauses."""

READ_BYTES_MAX = 4 * 1024 * 1024
"""Maximum prefetched bytes before reading pauses."""


ERROR_CHARS_MAX = 1000
"""Maximum length of the error of a message that awaits a retry."""


class Failure(NamedTuple):
    """The last attempt of a message that awaits a retry."""

    id: str
    error: str
    traceback: str


@dataclass(frozen=True, slots=True)
class ShardProgress:
    """The committed record of a shard.

    Attributes:
        offset: All messages up to this revision are processed.
        left: The pending revisions after the offset, in order. All others up to ``through`` are processed.
        through: The last delivered revision, or the offset if nothing after it was delivered.
        tries: The number of failed attempts, by message id.
        owner: The fencing token of the shard's owner, or 0 if it has none.
        alone: The id of the message that an earlier release was running in isolation, or empty.
        ahead: How many messages beyond ``through`` the owner may have delivered.
        failure: The latest failure, while its message is pending. Only one, because every commit repeats it.
    """

    offset: int
    left: Sequence[int] = ()
    through: int = 0
    tries: Mapping[str, int] = field(default_factory=lambda: MappingProxyType({}))
    owner: int = 0
    alone: str = ""
    ahead: int = 0
    failure: Failure | None = None

    def has_handled(self, offset: int) -> bool:
        """Return whether the shard's messages with this offset are handled."""
        return offset <= self.offset or (offset <= self.through and offset not in self.left)

    def encode(self) -> bytes:
        """Return the record.

        >>> ShardProgress(7, left=(8, 9, 12), through=14).encode()
        b'{"offset": 7, "tries": {}, "left": "AQcBEwA="}'
        >>> ShardProgress(7, left=(8, 10**9), through=10**9 + 2).encode()
        b'{"offset": 7, "tries": {}, "left": "AQEBAQA=", "far": "+JPr3AMC"}'
        """
        record: dict[str, object] = {"offset": self.offset, "tries": dict(self.tries)}
        if self.owner:
            record["owner"] = self.owner
            record["ahead"] = self.ahead
        if self.left:
            record |= self._pending_fields()
        if self.alone:
            record["alone"] = self.alone
        if self.failure is not None:
            record["failure"] = self.failure
        return json.dumps(record).encode()

    def _pending_fields(self) -> dict[str, str]:
        """Return the field ``left``, and ``far`` if the bitmap cannot reach ``through``."""
        if self.through - self.offset <= SPAN_MAX:
            return {"left": _encode_bitmap(self.offset, self.left, self.through)}
        split = bisect_right(self.left, self.offset + SPAN_MAX)
        near = self.left[:split]
        bitmap_end = near[-1] if near else self.offset
        return {
            "left": _encode_bitmap(self.offset, near, bitmap_end),
            "far": _encode_distances([bitmap_end, *self.left[split:], self.through]),
        }

    @classmethod
    def decode(cls, record: bytes) -> ShardProgress:
        """Parse a record.

        Raises:
            ValueError: the record is invalid.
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
            if "far" in parsed:
                _, *far, through = accumulate(_decode_distances(parsed["far"]), initial=through)
                left += far
            owner = int(parsed.get("owner", 0))
            alone = str(parsed.get("alone", ""))
            failure = Failure(*map(str, parsed["failure"])) if "failure" in parsed else None
            # Members of the first release have one message in flight, and omit "ahead".
            ahead = int(parsed.get("ahead", 1 if owner else 0))
            return cls(offset, left, through, tries, owner, alone, ahead, failure)
        except (KeyError, TypeError, AttributeError, StopIteration) as error:
            raise ValueError(f"invalid consumer group offsets: {record[:80]!r} ({error!r})") from error


def _encode_bitmap(offset: int, pending: Sequence[int], last: int) -> str:
    bits = zeros(last - offset, "little")
    bits[[revision - offset - 1 for revision in pending]] = 1
    return b64encode(sc_encode(bits)).decode()


def _encode_distances(revisions: Sequence[int]) -> str:
    return b64encode(b"".join(varint(later - earlier) for earlier, later in pairwise(revisions))).decode()


def _decode_distances(text: str) -> Iterator[int]:
    distance = 0
    shift = 0
    for byte in b64decode(text, validate=True):
        distance |= (byte & 0x7F) << shift
        shift += 7
        if byte < 0x80:
            yield distance
            distance = 0
            shift = 0
    if shift:
        raise ValueError("invalid consumer group offsets: a varint is truncated")


@dataclass(frozen=True, slots=True)
class PendingLetter:
    """A message to be dead-lettered, with its attempt count, last error and traceback."""

    message: Message
    tries: int
    reason: str
    traceback: str = ""


class Backlog:
    """The owner's state of a shard's messages: prefetched, in flight, failing, or processed out of order.

    Args:
        progress: The record found at takeover.
        tries_max: The number of attempts before a message is dead-lettered.

    Attributes:
        in_flight: The messages being processed, by id.
        dead: Messages to be dead-lettered. Call :meth:`dead_lettered` after removing one.
        postponed: Dead letters that a full store rejected; see :meth:`postpone`.
        ended: Settled revived messages, whose keys are deleted with the next commit; see :meth:`forget`.
        settled: The offset and message count of each completed revision. The caller clears it.
    """

    def __init__(self, progress: ShardProgress, *, tries_max: int) -> None:
        self.in_flight: dict[str, Message] = {}
        self.dead: deque[PendingLetter] = deque()
        self.postponed: deque[PendingLetter] = deque()
        self.ended: deque[Message] = deque()
        self.settled: list[tuple[int, int]] = []
        self._sizes: dict[int, int] = {}
        self._revived: set[tuple[str, int]] = set()
        self._knows_revived = False
        self._tries_max = tries_max
        self._taken_over_at = 0
        self._tries = dict(progress.tries)
        self._failure = progress.failure
        self._through = max(progress.through, progress.offset)
        self._left = dict.fromkeys(progress.left, 0)
        """Unsettled message counts by revision, oldest first. 0 for revisions in the record that are not read yet."""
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
        if progress.alone:  # it was the only message in flight
            self._tries[progress.alone] = self._tries.get(progress.alone, 0) + 1
        self._suspects_ahead = progress.ahead
        self._ahead = AHEAD_MIN
        self._after_crash = set(self._tries) if self._died else set()
        self._suspects: dict[str, bool] = {}
        """The messages whose next attempt is counted in advance, and whether they may have been in a crash."""
        self._uncounted: deque[Message] = deque()
        self._isolated: Message | None = None
        """The suspect whose attempt is being counted, until it is delivered."""
        self._counted: frozenset[str] = frozenset()
        self._counted_stored = self._counted
        self._written = (self._counted, 0, AHEAD_MIN)
        self._unseen = set(self._tries)

    def taken_over(self, revision: int) -> None:
        """Record that the first result of :meth:`progress` was committed at ``revision``."""
        self._taken_over_at = revision
        self.stored()

    # reading

    @property
    def is_full(self) -> bool:
        """Whether the prefetch buffer is full."""
        return self._read_count >= READ_MAX or self._read_bytes >= READ_BYTES_MAX

    def read(self, messages: list[Message]) -> None:
        """Add all messages of the next revision."""
        self._read.append(messages)
        self._read_count += len(messages)
        self._read_bytes += sum(len(message.value) for message in messages)

    def read_through(self, revision: int) -> None:
        """Record that all messages up to ``revision`` have been read."""
        if not self._read:
            self._forget_before(revision + 1)
            if not self._left:
                self._through = max(self._through, revision)
            if revision >= self._taken_over_at and self._knows_revived:
                for message_id in self._unseen:
                    del self._tries[message_id]
                self._unseen.clear()

    def revive(self, messages: Iterable[Message], *, are_all: bool) -> None:
        """Add revived dead letters, skipping those that are already known.

        Their attempts are counted in advance, because the record does not show them as pending.

        Args:
            messages: The messages.
            are_all: Whether these are all revived messages.
        """
        for message in messages:
            if (message.id, message.offset) in self._revived:
                continue
            self._revived.add((message.id, message.offset))
            self._unseen.discard(message.id)
            if self._may_be_handed_out(message, has_crashed=message.id in self._after_crash):
                self._enqueue(message)
        self._knows_revived = are_all

    def forget(self, message: Message) -> None:
        """Record that the key of a revived message was deleted."""
        self._revived.discard((message.id, message.offset))

    def _forget_before(self, revision: int) -> None:
        """Drop pending revisions that were trimmed and so will never be read."""
        while self._unread and self._unread[0] < revision:
            del self._left[self._unread.popleft()]

    # delivery

    def take(self, admit: Callable[[Message, Suspicion], bool]) -> Message | None:
        """Return the next message to process, or None if there is none or the shard waits for a commit.

        Args:
            admit: Returns whether a suspect may start. If so, it is delivered after the next commit.
        """
        if self._isolated is not None and self._isolated.id not in self._counted_stored:
            return None
        message = self._isolated or self._next_free(admit)
        if message is None or (message is not self._isolated and message.id in self._suspects):
            self._isolated = message
            return None
        self._isolated = None
        self.in_flight[message.id] = message
        return message

    def _next_free(self, admit: Callable[[Message, Suspicion], bool]) -> Message | None:
        while True:
            if self._uncounted and admit(self._uncounted[0], self._suspicion(self._uncounted[0])):
                self._counted |= {self._uncounted[0].id}
                return self._uncounted.popleft()
            if self._free and self._free[0].id not in self._suspects:
                return self._free.popleft()
            if self._free:
                self._uncounted.append(self._free.popleft())
                continue
            if not self._read:
                return None
            self._forget_before(self._read[0][0].offset)
            if not self._may_go_on():
                return None
            self._admit(self._read.popleft())

    def _suspicion(self, message: Message) -> Suspicion:
        if not self._suspects[message.id]:
            return Suspicion.NONE
        tries = self.tries(message)
        return Suspicion.after(max(1, tries), is_last=tries + 1 >= self._tries_max)

    def is_counted(self, message_id: str) -> bool:
        """Return whether a crash would cost a message an attempt that was counted in advance."""
        return message_id in self._counted or message_id in self._counted_stored

    @property
    def must_be_stored(self) -> bool:
        """Whether messages are waiting for a commit."""
        ahead = self._admitted - self._admitted_stored
        return ahead >= self._ahead // 2 or self._counted != self._counted_stored or self.has_more

    @property
    def has_more(self) -> bool:
        """Whether dead letters or deletions are left over for a later commit."""
        return bool(self.dead or self.ended)

    def _may_go_on(self) -> bool:
        ahead = self._admitted - self._admitted_stored
        return self._open < LEFT_MAX and self._failing < FAILING_MAX and ahead < self._ahead

    def _admit(self, messages: list[Message]) -> None:
        """Start tracking the messages of a revision, and queue them for delivery."""
        self._read_count -= len(messages)
        self._read_bytes -= sum(len(message.value) for message in messages)
        offset = messages[0].offset
        if self._unread and self._unread[0] == offset:
            self._unread.popleft()
        elif offset <= self._known_through:
            return  # processed by a previous owner
        self._left[offset] = len(messages)
        self._sizes[offset] = len(messages)
        self._through = max(self._through, offset)
        self._open += len(messages)
        self._admitted += len(messages)
        if self._died and offset > self._known_through:
            self._died = self._suspects_ahead > 0 and offset <= self._taken_over_at
            self._suspects_ahead -= len(messages)
        for message in messages:
            self._unseen.discard(message.id)
            if not self._died or self._examine(message):
                self._enqueue(message)

    def _enqueue(self, message: Message) -> None:
        """Queue a message for delivery behind earlier messages with the same key."""
        behind = self._behind.get(message.id[:KEY_DIGITS])
        if behind is None:
            self._behind[message.id[:KEY_DIGITS]] = deque()
            self._free.append(message)
        else:
            behind.append(message)

    def _examine(self, message: Message) -> bool:
        """Check a message that may have crashed the previous owner. Return whether to redeliver it."""
        if not self._may_be_handed_out(message, has_crashed=True):
            return False
        if self._guessing:
            self._guessing = False
            # Usually the oldest in flight. Guess only once, and never use up a message's last attempt.
            if message.id not in self._tries and self._tries_max > 1:
                self._tries[message.id] = 1
        return True

    def _may_be_handed_out(self, message: Message, *, has_crashed: bool) -> bool:
        """Mark a message as a suspect. Dead-letter it and return False if it has no attempts left."""
        tries = self._tries.get(message.id, 0)
        if tries < self._tries_max:
            self._suspects[message.id] = has_crashed
            return True
        self.dead.append(PendingLetter(message, tries, "the members that handled it died"))
        return False

    # settling

    def tries(self, message: Message) -> int:
        """Return the number of failed attempts of a message."""
        return self._tries.get(message.id, 0)

    def done(self, message: Message) -> None:
        """Mark a message as processed."""
        self._let_go(message)
        self._settle(message)
        self._next_behind(message)

    def failed(self, message: Message, reason: str, *, final: bool = False, traceback: str = "") -> bool:
        """Count a failed attempt. Return True to call :meth:`retry` after a backoff, False if it moved to ``dead``."""
        self._let_go(message)
        tries = self._tries.get(message.id, 0) + 1
        self._tries[message.id] = tries
        if final or tries >= self._tries_max:
            self.dead.append(PendingLetter(message, tries, reason, traceback))
            self._next_behind(message)
            return False
        self._failing += 1
        self._failure = Failure(message.id, reason[:ERROR_CHARS_MAX], traceback)
        return True

    def retry(self, message: Message) -> None:
        """Queue a failed message for redelivery."""
        self._failing -= 1
        self._free.appendleft(message)

    def requeue(self, message: Message) -> None:
        """Queue a message for redelivery without counting an attempt."""
        self._let_go(message)
        self._free.appendleft(message)

    def dead_lettered(self, message: Message) -> None:
        """Record that a message from ``dead`` is written as a dead letter in the next commit."""
        self._settle(message)

    def postpone(self, letter: PendingLetter) -> None:
        """Undo :meth:`dead_lettered`: the message stays pending in the record, but does not hold up the shard."""
        self.postponed.append(letter)
        message = letter.message
        if (message.id, message.offset) in self._revived:
            return
        if message.offset in self._left:
            self._left[message.offset] += 1
            return
        size = dict(self.settled)[message.offset]
        self._sizes[message.offset] = size
        self.settled.remove((message.offset, size))
        self._left = dict(sorted([*self._left.items(), (message.offset, 1)]))

    def resume(self, count: int) -> None:
        """Move up to ``count`` postponed letters back to ``dead``."""
        for _ in range(min(count, len(self.postponed))):
            letter = self.postponed.popleft()
            if (letter.message.id, letter.message.offset) not in self._revived:
                self._open += 1
            self.dead.append(letter)

    def _let_go(self, message: Message) -> None:
        del self.in_flight[message.id]
        if self._suspects.pop(message.id, None) is not None:
            self._counted -= {message.id}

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

    # committing

    def progress(self, owner: int) -> ShardProgress:
        """Return the record to commit.

        Args:
            owner: The fencing token of the shard's owner, or 0 when releasing the shard.
        """
        used = self._admitted - self._admitted_stored
        ahead = self._ahead
        if used >= ahead // 2:
            ahead = min(2 * ahead, AHEAD_MAX)
        elif used < ahead // 8:
            ahead = max(ahead // 2, AHEAD_MIN)
        counted = self._counted if owner else frozenset()  # a member that releases the shard has not crashed
        tries = self._tries | {message_id: self._tries.get(message_id, 0) + 1 for message_id in counted}
        self._written = (counted, self._admitted, ahead)
        left = tuple(self._left)
        offset = left[0] - 1 if left else self._through
        if self._failure is not None and self._failure.id not in self._tries:
            self._failure = None
        ahead = ahead if owner else 0
        return ShardProgress(offset, left, self._through, tries, owner, ahead=ahead, failure=self._failure)

    def forget_failure(self) -> None:
        """Omit the latest failure from the record, because the store has no room for it."""
        self._failure = None

    def stored(self) -> None:
        """Record that the last result of :meth:`progress` was committed."""
        self._counted_stored, self._admitted_stored, self._ahead = self._written
