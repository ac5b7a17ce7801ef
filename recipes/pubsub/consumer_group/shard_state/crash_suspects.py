"""The messages that may have crashed a shard's previous owner. No I/O.

The rule: a suspect's attempt is stored before it starts, so a poison message runs out of attempts although it leaves
its process no time to record them.

Any message that the dead owner may have had in flight is a suspect. Its call needs the consent of
:mod:`recipes._core.handlers.crash_isolation`, and then a commit. The shard's other messages do not wait for that
consent.

Only a message that is alone in its call uses an attempt. For a batch, the record stores half its size instead, so each
further crash halves the batch that has the poison message.

Finding a poison message in a batch of 500 takes ten crashes, besides that message's own attempts.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from typing import NamedTuple, TypeAlias

from recipes._core.handlers.crash_isolation import Suspicion
from recipes.pubsub.consumer_group.offsets import ShardProgress
from recipes.pubsub.consumer_group.shard_state.attempt_counts import AttemptCounts
from recipes.pubsub.subscriber import Message

Admit: TypeAlias = Callable[[Message, Suspicion], bool]
"""Returns whether a call that begins with a crash suspect may start. If so, the call starts after the next commit."""


class _CountedCall(NamedTuple):
    """A call whose attempt is stored before it starts. Admitting its first message admits all of its messages."""

    first_id: str
    size: int
    is_batch: bool

    @property
    def half(self) -> int:
        """The maximum batch size for this call's messages if the call crashes the process."""
        return (self.size + 1) // 2


class CrashSuspects:
    """The suspects of one shard, and its revived messages, whose attempts are stored in advance too.

    Attributes:
        taken_over_at: The revision before which all earlier owners had left.
        expects_more: Whether the dead owner may have delivered the next message of the read buffer.
        marked: By id, the messages whose next attempt is stored in advance, and whether they may have been in a crash.
        waiting: Those that are the first of their key, and wait for consent.
        isolated: The call that has the consent, until it is delivered.
        has_probe: Whether that call is a probe.
    """

    def __init__(self, progress: ShardProgress, attempts: AttemptCounts) -> None:
        has_died = progress.owner != 0
        self.taken_over_at = math.inf
        self.expects_more = has_died
        self.marked: dict[str, bool] = {}
        self.waiting: deque[Message] = deque()
        self.isolated: list[Message] = []
        self.has_probe = False
        self._attempts = attempts
        self._may_guess = has_died and not progress.alone
        self._ahead = progress.ahead
        self._named_in_record = {*attempts.tries, *progress.split} if has_died else set()
        self._split = dict(progress.split)
        self._counted: dict[str, _CountedCall] = {}
        self._written: dict[str, _CountedCall] = {}
        self._stored: dict[str, _CountedCall] = {}

    # The methods below find the suspects.

    def pass_unrecorded(self, revision: list[Message]) -> None:
        """Update :attr:`expects_more` for the next revision beyond the dead owner's record."""
        self.expects_more &= self._ahead > 0 and revision[0].offset <= self.taken_over_at
        self._ahead -= len(revision)

    def mark(self, message: Message, *, is_revived: bool) -> None:
        """Mark a message as a crash suspect, whose next attempt is stored before it starts."""
        self.marked[message.id] = not is_revived or message.id in self._named_in_record
        if self._may_guess and not is_revived:
            self._may_guess = False
            # The oldest message is the most likely cause of the crash, so count an attempt for it. This guess is made
            # only once, and never uses up a message's last attempt.
            if message.id not in self._attempts.tries and self._attempts.tries_max > 1:
                self._attempts.count(message.id)

    def forget_deleted(self, unread_keys: tuple[str, ...] = ()) -> None:
        """Drop the inherited batch size limits of the messages that were not found, except for ``unread_keys``."""
        self._split = {
            one: size for one, size in self._split.items() if one in self.marked or one.startswith(unread_keys)
        }

    def suspicion(self, message: Message) -> Suspicion:
        """Return what a marked message's history implies for its next call."""
        if not self.marked[message.id]:
            return Suspicion.NONE
        # `_split` has an entry only for a message that was in flight during at least two crashes, so such a message is
        # a suspect.
        if message.id in self._split:
            return Suspicion.SUSPECT
        tries = self._attempts.tries.get(message.id, 0)
        return Suspicion.after(max(1, tries), is_last=tries + 1 >= self._attempts.tries_max)

    # The methods below start the calls that handle suspects.

    def next_admitted(self, admit: Admit) -> Message | None:
        """Remove and return the first waiting message if ``admit`` accepts it. Pass its call to :meth:`isolate`."""
        first = self.waiting[0]
        return self.waiting.popleft() if admit(first, self.suspicion(first)) else None

    def stop_waiting(self, free: deque[Message]) -> None:
        """Move the waiting messages back to the front of the free ones, where a batch can find them."""
        free.extendleft(reversed(self.waiting))
        self.waiting.clear()

    def may_join(self, first: Message, message: Message) -> bool:
        """Return whether a message may join a batch that was admitted for the suspect ``first``."""
        return self.marked.get(message.id) == self.marked[first.id]

    def size_limit(self, message: Message, size: int) -> int:
        """Return ``size``, or less if the message was in a batch that crashed."""
        return min(size, self._split.get(message.id, size))

    def isolate(self, messages: list[Message], *, is_batch: bool = False, is_probe: bool = False) -> None:
        """Set aside the messages of a call, so that the next commit counts the attempt before the call starts."""
        self.isolated = messages
        self.has_probe = is_probe
        call = _CountedCall(messages[0].id, len(messages), is_batch)
        self._counted |= {message.id: call for message in messages}

    @property
    def may_start(self) -> bool:
        """Whether the isolated call's attempt is committed, so that the call may start."""
        return all(self._stored.get(message.id) == self._counted[message.id] for message in self.isolated)

    def start(self) -> list[Message]:
        """Remove and return the isolated call."""
        call = self.isolated
        self.isolated = []
        self.has_probe = False
        return call

    def keep_split(self, messages: list[Message]) -> None:
        """Keep the halved size limit of a timed-out batch in the record: its thread may still crash the process."""
        for message in messages:
            if (call := self._counted.get(message.id)) is not None and call.is_batch:
                self._split[message.id] = call.half

    def end_call(self, message_id: str) -> None:
        """Record that a message has left its call. It stays a suspect."""
        self._counted.pop(message_id, None)

    def clear(self, message_id: str) -> None:
        """Stop suspecting a message, unless its revived copy, which has the same id, is in a counted call."""
        if message_id not in self._counted:
            self.marked.pop(message_id, None)
            self._split.pop(message_id, None)

    def is_counted(self, message_id: str) -> bool:
        """Return whether a crash would be charged to the call that begins with this message."""
        return any(call.first_id == message_id for call in (*self._counted.values(), *self._stored.values()))

    # The methods below provide the state to commit.

    @property
    def must_be_stored(self) -> bool:
        """Whether a call has been counted or has ended since the last commit."""
        return self._counted != self._stored

    def record(self, *, releases: bool) -> tuple[dict[str, int], dict[str, int]]:
        """Return the fields ``tries`` and ``split`` to commit. An owner that releases the shard has not crashed."""
        self._written = {} if releases else self._counted.copy()
        tries = self._attempts.tries.copy()
        split = {} if releases else self._split.copy()
        for message_id, call in self._written.items():
            if call.size == 1:
                tries[message_id] = tries.get(message_id, 0) + 1
            if call.is_batch:
                split[message_id] = call.half
        return tries, split

    def stored(self) -> None:
        """Record that the last result of :meth:`record` was committed."""
        self._stored = self._written
