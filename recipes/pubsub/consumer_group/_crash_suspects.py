"""The messages that may have crashed a shard's previous owner. No I/O.

The rule: a suspect's attempt is stored before it starts, so a poison message runs out of attempts although it leaves
its process no time to record them.

Any message that the dead owner may have had in flight is a suspect. Its call needs the consent of
:mod:`recipes._core.crash_isolation`, and then a commit. The shard's other messages do not wait for that consent.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from typing import TypeAlias

from recipes._core.crash_isolation import Suspicion
from recipes.pubsub.consumer_group._attempt_counts import AttemptCounts
from recipes.pubsub.consumer_group.offsets import ShardProgress
from recipes.pubsub.subscriber import Message

Admit: TypeAlias = Callable[[Message, Suspicion], bool]
"""Returns whether a suspect may start. If so, it is delivered after the next commit."""


class CrashSuspects:
    """The suspects of one shard, and its revived messages, whose attempts are stored in advance too.

    Attributes:
        taken_over_at: The revision before which all earlier owners had left.
        expects_more: Whether the dead owner may have delivered the next message of the read buffer.
        marked: By id, the messages whose next attempt is stored in advance, and whether they may have been in a crash.
        waiting: Those that are the first of their key, and wait for consent.
        isolated: The call that has the consent, until it is delivered.
    """

    def __init__(self, progress: ShardProgress, attempts: AttemptCounts) -> None:
        has_died = progress.owner != 0
        self.taken_over_at = math.inf
        self.expects_more = has_died
        self.marked: dict[str, bool] = {}
        self.waiting: deque[Message] = deque()
        self.isolated: list[Message] = []
        self._attempts = attempts
        self._may_guess = has_died and not progress.alone
        self._ahead = progress.ahead
        self._named_in_record = set(attempts.tries) if has_died else set()
        self._counted: set[str] = set()
        self._written: set[str] = set()
        self._stored: set[str] = set()

    # finding the suspects

    def pass_unrecorded(self, revision: list[Message]) -> None:
        """Update :attr:`expects_more` for the next revision beyond the dead owner's record."""
        self.expects_more &= self._ahead > 0 and revision[0].offset <= self.taken_over_at
        self._ahead -= len(revision)

    def mark(self, message: Message, *, is_revived: bool) -> None:
        """Store the next attempt of a message in advance."""
        self.marked[message.id] = not is_revived or message.id in self._named_in_record
        if self._may_guess and not is_revived:
            self._may_guess = False
            # The cause is usually the oldest message. Guess only once, and never use up a message's last attempt.
            if message.id not in self._attempts.tries and self._attempts.tries_max > 1:
                self._attempts.count(message.id)

    def suspicion(self, message: Message) -> Suspicion:
        """Return what a marked message's history implies for its next call."""
        if not self.marked[message.id]:
            return Suspicion.NONE
        tries = self._attempts.tries.get(message.id, 0)
        return Suspicion.after(max(1, tries), is_last=tries + 1 >= self._attempts.tries_max)

    # calling them

    def next_admitted(self, admit: Admit) -> Message | None:
        """Remove and return the first waiting message if it gets the consent. Pass its call to :meth:`isolate`."""
        first = self.waiting[0]
        return self.waiting.popleft() if admit(first, self.suspicion(first)) else None

    def isolate(self, call: list[Message]) -> None:
        """Count a call in the next record."""
        self.isolated = call
        self._counted.update(message.id for message in call)

    @property
    def may_start(self) -> bool:
        """Whether the isolated call is stored."""
        return all(message.id in self._stored for message in self.isolated)

    def start(self) -> list[Message]:
        """Remove and return the isolated call."""
        call = self.isolated
        self.isolated = []
        return call

    def clear(self, message_id: str) -> None:
        """Stop suspecting a message."""
        self.marked.pop(message_id, None)
        self._counted.discard(message_id)

    def is_counted(self, message_id: str) -> bool:
        """Return whether a crash would be charged to a message's call."""
        return message_id in self._counted or message_id in self._stored

    # committing

    @property
    def must_be_stored(self) -> bool:
        """Whether a call has been counted or has ended since the last commit."""
        return self._counted != self._stored

    def record(self, *, releases: bool) -> dict[str, int]:
        """Return the attempt counts to commit. An owner that releases the shard has not crashed."""
        self._written = set() if releases else self._counted.copy()
        tries = self._attempts.tries
        return tries | {message_id: tries.get(message_id, 0) + 1 for message_id in self._written}

    def stored(self) -> None:
        """Record that the last result of :meth:`record` was committed."""
        self._stored = self._written
