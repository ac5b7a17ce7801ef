"""Login tokens: their users and their expiry.

Only a token's digest is stored, in memory, in the log and in snapshots, so read access to a data directory does not
yield usable credentials. Tokens are long and random, so an unsalted digest cannot be reversed.

A token expires after ``ttl_seconds`` without use on any member. Members share token activity through log entries:

- *login*: every member adds the token.
- *used*: a member reports the tokens used on it, each at most once per third of the TTL. A client can therefore switch
  members without logging in again.
- *ended*: the leader has seen no use for the TTL plus the reporting delay, and every member removes the token.

A member that starts or installs a snapshot does not know when tokens were last used, so it restarts their idle timers.
"""

from __future__ import annotations

from collections.abc import Iterable
from hashlib import sha256

from kvserver.limits import TOKENS_MAX


def digest_of(token: bytes) -> bytes:
    """Return the digest that is stored instead of the token."""
    return sha256(token).digest()


class Token:
    """A login session. ``reported_at`` is the last use known to all members."""

    __slots__ = ("reported_at", "used_at", "user")

    def __init__(self, user: str, now: float) -> None:
        self.user = user
        self.used_at = now
        self.reported_at = now


class Tokens:
    """The logged-in users, by token digest.

    Times are in seconds on the member's monotonic clock.

    Args:
        ttl_seconds: The idle time after which a token expires.
    """

    def __init__(self, ttl_seconds: float) -> None:
        self.ttl_seconds = ttl_seconds
        self._tokens: dict[bytes, Token] = {}
        """Ordered by last replicated use."""
        self._unreported: list[bytes] = []
        self._unreported_since = 0.0

    def __len__(self) -> int:
        return len(self._tokens)

    # -- replicated operations --------------------------------------------------------------------------------------

    def add(self, digest: bytes, user: str, now: float) -> None:
        """Log a user in."""
        if len(self._tokens) >= TOKENS_MAX:
            del self._tokens[next(iter(self._tokens))]
        self._tokens[digest] = Token(user, now)

    def used(self, digest: bytes, used_at: float) -> None:
        """Record that a token was used on any member."""
        token = self._tokens.pop(digest, None)
        if token is not None:
            token.used_at = max(token.used_at, used_at)
            token.reported_at = max(token.reported_at, used_at)
            self._tokens[digest] = token

    def end(self, digest: bytes) -> None:
        """Remove a token."""
        self._tokens.pop(digest, None)

    def log_out(self, user: str) -> None:
        """Remove all tokens of a user."""
        self._tokens = {digest: token for digest, token in self._tokens.items() if token.user != user}

    def clear(self) -> None:
        """Remove all tokens."""
        self._tokens.clear()
        self._unreported.clear()

    # -- local operations ---------------------------------------------------------------------------------------------

    @property
    def report_interval_seconds(self) -> float:
        """The minimum interval between usage reports for a token."""
        return self.ttl_seconds / 3

    def use(self, digest: bytes, now: float) -> Token | None:
        """Mark a token as used and return it. Return None if it is unknown or expired."""
        token = self._tokens.get(digest)
        if token is None or now - token.used_at > self.ttl_seconds:
            return None
        token.used_at = now
        if now - token.reported_at > self.report_interval_seconds:
            token.reported_at = now
            if not self._unreported:
                self._unreported_since = now
            self._unreported.append(digest)
        return token

    def take_unreported(self, now: float, limit: int) -> list[tuple[bytes, float]]:
        """Remove and return up to ``limit`` usage reports that are due, as (digest, seconds since last use).

        Safe to call on every tick: reports are batched to keep the number of log entries low.
        """
        if not self._unreported or now - self._unreported_since < self.ttl_seconds / 30:
            return []
        unreported, self._unreported = self._unreported[:limit], self._unreported[limit:]
        return [(digest, now - self._tokens[digest].used_at) for digest in unreported if digest in self._tokens]

    def idle(self, now: float, limit: int) -> list[bytes]:
        """Return the digests of up to ``limit`` tokens that the leader considers expired on all members."""
        idle: list[bytes] = []
        for digest, token in self._tokens.items():
            if now - token.used_at <= 1.5 * self.ttl_seconds or len(idle) == limit:
                break
            idle.append(digest)
        return idle

    def begin(self, now: float) -> None:
        """Restart the idle timers of all tokens when this member starts."""
        for token in self._tokens.values():
            token.used_at = token.reported_at = now

    # -- serialization ------------------------------------------------------------------------------------------------

    def snapshot(self) -> list[tuple[str, str]]:
        """Return (hex digest, user) for all tokens."""
        return [(digest.hex(), token.user) for digest, token in self._tokens.items()]

    def restore(self, tokens: Iterable[tuple[bytes, str]], now: float) -> None:
        """Replace all tokens with the given (digest, user) pairs and start their idle timers."""
        self.clear()
        self._tokens = {digest: Token(user, now) for digest, user in tokens}
