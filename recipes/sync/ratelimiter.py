"""The blocking proxies of :mod:`recipes.ratelimiter`; written by :mod:`recipes.sync.generator`."""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

from recipes import ratelimiter as source
from recipes.sync.bridge import call, inner_client, run
from recipes.sync.lifecycle import Openable

if TYPE_CHECKING:
    from datetime import timedelta
    from typing import Self

    from recipes.sync.client import Client


class RateLimiter(Openable):
    """At most so many calls a second, over all processes that use the same name.

    In any span of time there are at most ``rate`` calls a second, plus ``burst``, plus one for each process. Busy
    processes get what idle ones leave. A process joins when it is opened, or else at its first call, and earns calls
    from half a second later on: open it at the start if the first :meth:`try_acquire` is to pass.

    Args:
        client: The client; limits are below its namespace.
        name: The limit's name, without slashes.
        rate: Calls a second of all processes together. While they disagree, the lowest rate applies, with a warning.
        burst: How many calls all processes together may make at once after a pause; a tenth of a second's by default.
        ttl: Seconds after which the others get the share of a process that died.

    ::

        limiter = RateLimiter(kv, "mail-provider", rate=50)
        for letter in letters:
            limiter.acquire()
            send(letter)
    """

    _inner: source.RateLimiter

    def __init__(
        self, client: Client, name: str, rate: float, *, burst: int | None = None, ttl: int | timedelta = 10
    ) -> None:
        self._inner = call(source.RateLimiter, inner_client(client), name, rate, burst=burst, ttl=ttl)

    @property
    def name(self) -> str:
        """The limit's name, without slashes."""
        return self._inner.name

    @property
    def rate(self) -> float:
        """Calls a second of all processes together.

        While they disagree, the lowest rate applies, with a warning.
        """
        return self._inner.rate

    def acquire(self, calls: int = 1, *, timeout: float | timedelta | None = None) -> None:
        """Wait until a call may be made, first come, first served.

        Args:
            calls: How many calls it counts as.
            timeout: Seconds to wait; for ever when None.

        Raises:
            AcquireTimeoutError: the time passed; nothing is counted.
            ClientError: this process could not join, since no server answered.
            RuntimeError: it was closed.
        """
        run(self._inner.acquire(calls, timeout=timeout))

    def try_acquire(self, calls: int = 1) -> bool:
        """Return whether a call may be made at this moment, and count it then.

        Raises:
            ClientError: this process could not join, since no server answered.
            RuntimeError: it was closed.
        """
        return run(self._inner.try_acquire(calls))

    @property
    def share(self) -> float:
        """How many calls a second this process may make at present; 0 before it has joined."""
        return call(lambda: self._inner.share)

    def open(self) -> Self:
        """Join. The first call does so too.

        Raises:
            ClientError: no server answered.
            RuntimeError: it was closed.
        """
        return cast("Self", self._wrap(run(self._inner.open())))

    def close(self) -> None:
        """Leave: the others get this process's share. Those who still wait get a RuntimeError."""
        run(self._inner.close())
