"""Limits how fast one address can learn whether passwords of one user are right.

The logins of an address and user are checked one at a time. After a few wrong passwords, each further one delays the
next check, with exponential backoff. A right password causes no delay. It does not reset the backoff either, because a
correct client may share its address with a guesser.

Before its turn, a login's password is compared only with those that were already rejected. Any other shortcut would
answer guesses for free. That includes sharing the check of an identical login, which may come from a correct client.

The newest login goes first, so earlier guesses cannot hold up the right password. A failure that causes a delay also
turns away all older logins unchecked, so no backlog builds up.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import NamedTuple

from kvserver import errors, limits


class Source(NamedTuple):
    """A client's address and a user. The user name is kept as an HMAC, because it can be of any size."""

    client: str
    user_digest: bytes


class Login(NamedTuple):
    """A password that a source tries against a stored hash."""

    source: Source
    hashed: str
    password_digest: bytes


class _Attempt(NamedTuple):
    login: Login
    verify: Callable[[], Awaitable[bool]]
    result: asyncio.Future[bool]


class _Failures(NamedTuple):
    total: int
    last_at: float


class LoginThrottle:
    """Decides when each login is checked."""

    def __init__(self) -> None:
        self._waiting: dict[Source, list[_Attempt]] = {}
        self._workers: dict[Source, asyncio.Task[None]] = {}
        self._failures: dict[Source, _Failures] = {}
        """Ordered by the time of the last failure."""
        self._rejected: dict[Login, None] = {}
        """An ordered set, oldest first."""

    async def check(self, login: Login, verify: Callable[[], Awaitable[bool]]) -> bool:
        """Wait for a login's turn, and return the result of ``verify``.

        Repeating a rejected login is not a new guess, so a service that retries an outdated password delays no one.

        Raises:
            TooManyRequestsError: a newer login took the turn, and failed.
        """
        if login in self._rejected:
            return False
        result: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self._waiting.setdefault(login.source, []).append(_Attempt(login, verify, result))
        if login.source not in self._workers:
            # Run the checks in a separate task, so that each is finished and counted even if its client disconnects.
            self._workers[login.source] = asyncio.create_task(self._serve(login.source))
        return await result

    async def _serve(self, source: Source) -> None:
        """Check a source's logins until none is waiting, and its backoff is over."""
        waiting = self._waiting[source]
        try:
            while waiting:
                attempt = waiting.pop()
                older = len(waiting)
                if self._settle_without_check(attempt) or await self._verify(attempt):
                    continue
                if delay := _delay_after(self._count_failure(source)):
                    self._turn_away(waiting[:older])
                    del waiting[:older]
                    await asyncio.sleep(delay)
        finally:
            del self._waiting[source], self._workers[source]

    def _settle_without_check(self, attempt: _Attempt) -> bool:
        """Reject a login that is known to be wrong. Return whether its caller has stopped waiting, for any reason."""
        if not attempt.result.done() and attempt.login in self._rejected:
            attempt.result.set_result(False)
        return attempt.result.done()

    def _turn_away(self, attempts: list[_Attempt]) -> None:
        for attempt in attempts:
            if not self._settle_without_check(attempt):
                attempt.result.set_exception(errors.TooManyRequestsError())

    async def _verify(self, attempt: _Attempt) -> bool:
        """Check a login, pass the outcome to its caller, and return whether it has succeeded."""
        try:
            is_right = await attempt.verify()
        except Exception as error:
            # Pass the error to the caller, and return False so that it counts as a failed login. An error such as an
            # overloaded bcrypt pool reveals that a guess was wrong, because a cached correct password needs no bcrypt.
            # If errors were not counted, a client could guess without being throttled.
            if not attempt.result.done():
                attempt.result.set_exception(error)
            return False
        if not is_right:
            if len(self._rejected) >= limits.PASSWORDS_REJECTED_MAX:
                del self._rejected[next(iter(self._rejected))]
            self._rejected[attempt.login] = None
        if not attempt.result.done():
            attempt.result.set_result(is_right)
        return is_right

    def _count_failure(self, source: Source) -> int:
        """Record a failure, and return how many the source has now."""
        now = asyncio.get_running_loop().time()
        total, last_at = self._failures.pop(source, _Failures(0, now))
        if now - last_at >= limits.PASSWORD_FAILURES_KEPT_SECONDS:
            total = 0
        if len(self._failures) >= limits.PASSWORD_GUESSERS_MAX:
            del self._failures[next(iter(self._failures))]
        self._failures[source] = _Failures(total + 1, now)
        return total + 1


def _delay_after(failures: int) -> float:
    beyond = failures - limits.PASSWORDS_WRONG_FREE
    return 0.0 if beyond < 0 else min(0.1 * 2.0 ** min(beyond, 30), limits.PASSWORD_PAUSE_MAX_SECONDS)
