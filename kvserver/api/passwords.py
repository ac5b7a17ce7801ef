"""Password hashing and verification with bcrypt. A hash takes about 70 ms, so it runs on a dedicated thread pool.

The pool has two threads, which limits both the rate of brute-force attempts and their CPU use. Its queue is bounded,
and logins are rejected while it is full.

Recently verified passwords are cached as HMACs under a per-process key. A burst of logins with the same password
therefore costs one bcrypt run, and is not slowed down by a brute-force attack.

Repeating a login is not a new guess. A client's identical logins share one check, and its rejection is cached until the
user's hash changes. So a service that keeps retrying uses no turns of the throttle, and gets in as soon as it is right.
"""

from __future__ import annotations

import asyncio
import hmac
import os
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple, TypeVar

from kvserver import errors, limits
from kvserver.errors import KvError

PASSWORD_BYTES_MAX = 72
"""bcrypt's input limit."""

Result = TypeVar("Result")


class _Login(NamedTuple):
    """A client's attempt against a stored hash. The user name is kept as an HMAC too, because it can be of any size."""

    client: str
    user_digest: bytes
    hashed: str
    password_digest: bytes


class LoginThrottle:
    """Throttles logins per client and user after a few wrong passwords.

    The delay doubles up to :data:`limits.PASSWORD_PAUSE_MAX_SECONDS`, regardless of how many connections the client
    opens. Other clients of the same user are not delayed.
    """

    def __init__(self) -> None:
        self._failures: dict[tuple[str, str], tuple[int, float]] = {}
        """By client and user: the number of consecutive failures, and the time of the next allowed attempt."""

    def wait(self, client: str, user: str, now: float) -> float:
        """Return the delay in seconds before the next attempt.

        Raises:
            TooManyRequestsError: other attempts are already queued.
        """
        wrong, free_at = self._failures.get((client, user), (0, now))
        delay = _delay_after(wrong)
        if not delay:
            return 0.0
        if free_at - now > 2 * delay:
            raise errors.TooManyRequestsError
        turn = max(free_at, now)
        self._failures[client, user] = wrong, turn + delay
        return turn - now

    def record(self, client: str, user: str, right: bool, now: float) -> None:
        """Record the outcome of an attempt."""
        wrong, free_at = self._failures.pop((client, user), (0, now))
        if right:
            return
        if len(self._failures) >= limits.PASSWORD_GUESSERS_MAX:
            del self._failures[next(iter(self._failures))]
        self._failures[client, user] = wrong + 1, max(free_at, now + _delay_after(wrong + 1))


def _delay_after(wrong: int) -> float:
    beyond = wrong - limits.PASSWORDS_WRONG_FREE
    return 0.0 if beyond < 0 else min(0.1 * 2.0 ** min(beyond, 30), limits.PASSWORD_PAUSE_MAX_SECONDS)


class Passwords:
    """Hashes and verifies passwords at a bcrypt ``cost`` (log2 of the rounds) from 4 to 31."""

    def __init__(self, cost: int) -> None:
        self._cost = cost
        self._threads: ThreadPoolExecutor | None = None
        self._waiting = 0
        self._key = os.urandom(32)
        self._verified: dict[str, bytes] = {}
        """The HMAC of the verified password, by bcrypt hash."""
        self._checking: dict[_Login, asyncio.Task[bool]] = {}
        self._rejected: dict[_Login, None] = {}
        """An ordered set, oldest first."""
        self._dummy_hash = ""
        self._throttle = LoginThrottle()

    async def hash(self, password: str) -> str:
        """Return a password's hash.

        Raises:
            KvError: the password is too long for bcrypt; the message is etcd's.
        """
        data = password.encode()
        if len(data) > PASSWORD_BYTES_MAX:
            raise KvError(f"bcrypt: password length exceeds {PASSWORD_BYTES_MAX} bytes")
        return await self._run(data, "")

    async def matches(self, password: str, hashed: str, *, user: str, client: str) -> bool:
        """Return whether a password matches a hash.

        An empty hash never matches, but takes the same time to check.

        Args:
            password: the password to verify.
            hashed: the stored hash.
            user: the user name.
            client: the client's address.

        Raises:
            TooManyRequestsError: the queue is full, or this client is throttled.
        """
        data = password.encode()[:PASSWORD_BYTES_MAX]
        digest = hmac.digest(self._key, data, "sha256")
        if hashed and hmac.compare_digest(self._verified.get(hashed, b""), digest):
            return True
        login = _Login(client, hmac.digest(self._key, user.encode(), "sha256"), hashed, digest)
        if login in self._rejected:
            return False
        if login not in self._checking:
            self._checking[login] = asyncio.create_task(self._check(login, user, data))
            self._checking[login].add_done_callback(lambda _: self._checking.pop(login))
        return await asyncio.shield(self._checking[login])

    async def _check(self, login: _Login, user: str, password: bytes) -> bool:
        """Verify a password when the throttle allows it, and cache the result."""
        client, _, hashed, digest = login
        loop = asyncio.get_running_loop()
        delay = self._throttle.wait(client, user, loop.time())
        if delay:
            await asyncio.sleep(delay)
        if not self._dummy_hash:
            self._dummy_hash = await self._run(b"", "")
        right = hmac.compare_digest(await self._run(password, hashed or self._dummy_hash), hashed)
        self._throttle.record(client, user, right, loop.time())
        if right:
            if len(self._verified) >= limits.PASSWORDS_KNOWN_MAX:
                self._verified.clear()
            self._verified[hashed] = digest
        else:
            if len(self._rejected) >= limits.PASSWORDS_REJECTED_MAX:
                del self._rejected[next(iter(self._rejected))]
            self._rejected[login] = None
        return right

    async def _run(self, password: bytes, salt: str) -> str:
        """Hash a password on the thread pool, with the salt of an existing hash or a new salt."""
        if self._waiting >= limits.PASSWORDS_WAITING_MAX:
            raise errors.TooManyRequestsError
        if self._threads is None:
            self._threads = ThreadPoolExecutor(2, "passwords")
        self._waiting += 1
        try:
            return await asyncio.get_running_loop().run_in_executor(self._threads, _hash, password, salt, self._cost)
        finally:
            self._waiting -= 1


def _hash(password: bytes, salt: str, cost: int) -> str:
    import bcrypt  # imported lazily: only needed once there are users

    hashed: bytes = bcrypt.hashpw(password, salt.encode() or bcrypt.gensalt(cost))
    return hashed.decode()
