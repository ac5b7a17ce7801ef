"""Tells a clone of a member from that member after a restart or a move. A sans-I/O state machine.

Every process of a member draws a random *process id*, which both ends send when a connection opens. The process that
this member's own connection leads to is the *incumbent*. Another process that calls under the same member id waits:

- If the connection to the incumbent ends, the member has restarted or moved, and the caller is admitted.
- If the incumbent answers a ping that was sent after the caller's first attempt, both run: the caller is a duplicate.

Addresses are not compared, and no timeout makes a caller a duplicate. Releases up to 0.3.0 send no process id.
"""

from __future__ import annotations

from enum import Enum, auto
from math import inf

from kvserver import limits


class Verdict(Enum):
    """What becomes of a process that calls."""

    ADMIT = auto()
    RETRY = auto()
    DUPLICATE = auto()


class Incumbent:
    """The process at the other end of one connection; ``process_id`` is empty if it is unknown, or there is none."""

    def __init__(self, process_id: str = "") -> None:
        self._process_id = process_id
        self._alive_at = -inf
        self._first_attempts: dict[str, float] = {}

    def answered(self, sent_at: float) -> None:
        """Note the response to a ping that was sent at this time."""
        self._alive_at = max(self._alive_at, sent_at)

    def judge(self, process_id: str, now: float) -> Verdict:
        """Return the verdict on a process that calls under the incumbent's member id."""
        if not (process_id and self._process_id) or process_id == self._process_id:
            return Verdict.ADMIT
        if len(self._first_attempts) > limits.PEER_STRANGERS_MAX:
            self._first_attempts.clear()
        first_attempt = self._first_attempts.setdefault(process_id, now)
        return Verdict.DUPLICATE if self._alive_at > first_attempt else Verdict.RETRY
