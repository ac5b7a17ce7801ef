"""The retry rules that all client libraries share. No I/O happens here, and any thread may call in.

An attempt that provably sent nothing is retried on another instance, whatever the method. Any other failure of the
instance is retried only if the call is *repeatable*: idempotent, with a body that can be sent again. A response is
never retried. Every retry is paid from the service's retry budget.
"""

from __future__ import annotations

import math
import socket
from collections.abc import Callable
from functools import lru_cache
from urllib.parse import urlsplit

from recipes._base.callables import comes_from_signal
from recipes._base.instance import Instance
from recipes.client.lease_clock import now
from recipes.discovery.call_failures import instance_failed
from recipes.discovery.discovery import Discovery
from recipes.errors import ClientError, NoInstanceError

ATTEMPTS_MAX = 3
"""Attempts per call, including the first."""

RETRY_RATIO = 0.2
"""The share of the calls to a service that may be retried, on top of ``RETRIES_PER_SECOND``."""

RETRIES_PER_SECOND = 10.0
"""The retry rate that is always allowed, for clients with little traffic."""

BUDGET_SECONDS = 10.0
"""How long unused retries can be saved up: a dying instance fails all its calls in the same instant."""

BUFFERED_BYTES_MAX = 1024 * 1024
"""A response that declares at most this length is read within the attempt, so a truncated body can be retried."""

IDEMPOTENT_METHODS = frozenset({"GET", "HEAD", "OPTIONS", "TRACE", "PUT", "DELETE"})
"""RFC 9110, section 9.2.2."""

FAILURE_STATUSES = frozenset({502, 503, 504})
"""The HTTP statuses that count toward ejection."""

PROXY_CREDENTIALS_HEADER = "Proxy-Authorization"
"""Removed from calls to instances, which bypass the proxy that would consume it."""


class RetryBudget:
    """Limits retries to a share of the calls plus a fixed rate, like Finagle's.

    The balance decays toward the reserve, which both expires old deposits and refills it. It takes no lock: a race
    between threads miscounts by one.
    """

    def __init__(self, clock: Callable[[], float] = now) -> None:
        self._clock = clock
        self._balance = self._reserve = RETRIES_PER_SECOND * BUDGET_SECONDS
        self._updated = clock()

    def deposit(self) -> None:
        """Count a call."""
        self._decay()
        self._balance += RETRY_RATIO

    def withdraw(self) -> bool:
        """Count a retry and return True, unless the budget is exhausted."""
        self._decay()
        if self._balance < 1:
            return False
        self._balance -= 1
        return True

    def _decay(self) -> None:
        time = self._clock()
        elapsed, self._updated = max(0.0, time - self._updated), time
        self._balance = self._reserve + (self._balance - self._reserve) * math.exp(-elapsed / BUDGET_SECONDS)


class Upstream:
    """A name that is, or may become, a service.

    Attributes:
        view: Its instances.
        budget: Its retry budget.
        is_listed: Whether the application declared it a service.
        error: Why the view could not be opened, if so.
    """

    def __init__(self, view: Discovery, *, is_listed: bool, error: ClientError | None = None) -> None:
        self.view = view
        self.budget = RetryBudget()
        self.error = error
        self.created = now()
        self.is_listed = is_listed
        self._had_instances = False

    @property
    def is_service(self) -> bool:
        """Whether the name was listed or has been seen with an instance. It then never falls back to DNS."""
        if not (self.is_listed or self._had_instances) and self.error is None and self.view.instances:
            self._had_instances = True
        return self.is_listed or self._had_instances

    def no_instance_message(self) -> str:
        """Return why there is no instance to call."""
        text = f"service {self.view.service!r} has no available instance"
        if self.error is not None:
            return f"{text}: reading the registry failed: {self.error}"
        if self.view.stale_seconds:
            return f"{text}: the cluster is unreachable"
        return f"{text}: {len(self.view.instances)} registered, none up"

    def unknown_host_message(self) -> str:
        """Return the error message for a name that neither the registry nor DNS knows."""
        return f"{self.no_instance_message()}; DNS does not know the name either"


def _is_interrupt(error: BaseException) -> bool:
    """Return whether a signal handler raised the error. HTTP libraries wrap its ``TimeoutError`` in their own."""
    chain = [error]
    while (cause := chain[-1].__cause__ or chain[-1].__context__) is not None and cause not in chain:
        chain.append(cause)
    return any(map(comes_from_signal, chain))


class Call:
    """The attempts of one call. Each ``with`` block is an attempt; it swallows the error if another one follows. ::

        while True:
            with call as instance:
                return send(instance)

    Args:
        upstream: The service.
        is_repeatable: Whether the call may be sent again although an instance may have received it.
        is_unsent: Returns whether an error proves that the attempt sent nothing.
        unavailable: Creates the library's connection error from a message.

    Attributes:
        failed: Set it if the response itself counts as a failure of the instance.
    """

    __slots__ = ("_counts", "_is_streaming", "_is_unsent", "_tried", "_upstream", "failed", "is_repeatable")  # hot

    def __init__(
        self,
        upstream: Upstream,
        is_repeatable: bool,
        is_unsent: Callable[[Exception], bool],
        unavailable: Callable[[str], Exception],
    ) -> None:
        self._upstream = upstream
        self.is_repeatable = is_repeatable
        self._is_unsent = is_unsent
        self._tried: list[Instance] = []
        self._counts: dict[str, int] | None = None
        self._is_streaming = self.failed = False
        if upstream.error is not None or not self._pick([]):
            raise unavailable(upstream.no_instance_message())
        upstream.budget.deposit()

    def _pick(self, exclude: list[Instance]) -> bool:
        try:
            instance, self._counts = self._upstream.view._acquire(exclude)
        except NoInstanceError:
            return False
        self._tried.append(instance)
        self.failed = False
        return True

    def __enter__(self) -> Instance:
        return self._tried[-1]

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> bool:
        if error is None and self._is_streaming:
            return False
        self.end(error)
        if not isinstance(error, Exception) or _is_interrupt(error):
            return False
        if self._retry(error):
            return True
        addresses = ", ".join(instance.address for instance in self._tried)
        error.add_note(f"service {self._upstream.view.service!r}: attempted {addresses}")
        return False

    def _retry(self, error: Exception) -> bool:
        """Pick the instance for the next attempt, if there is to be one."""
        is_unsent = isinstance(error, InvalidAddressError) or self._is_unsent(error)
        if len(self._tried) >= ATTEMPTS_MAX or not (is_unsent or (self.is_repeatable and instance_failed(error))):
            return False
        # The only instance gets a second attempt unless it refused the first: a kept-alive connection may be stale.
        if not (self._pick(self._tried) or (len(self._tried) == 1 and not is_unsent and self._pick([]))):
            return False
        if self._upstream.budget.withdraw():
            return True
        assert self._counts is not None
        self._upstream.view._release(self._tried.pop(), self._counts, None)
        self._counts = None
        error.add_note("not retried: the retry budget is exhausted")
        return False

    def keep_open(self) -> None:
        """Keep the attempt outstanding after its block, until :meth:`end`. For a streamed response."""
        self._is_streaming = True

    def end(self, error: BaseException | None = None) -> None:
        """End the attempt and record its outcome for ejection. Idempotent."""
        counts, self._counts = self._counts, None
        if counts is not None:
            view = self._upstream.view
            failed = self.failed or (False if error is None else view._is_failure(error))
            view._release(self._tried[-1], counts, failed)


@lru_cache(maxsize=1024)
def split_address(address: str) -> tuple[str, int | None]:
    """Return the host and port of an instance's address.

    >>> split_address("10.0.0.5:8000"), split_address("http://[::1]:81/"), split_address("db-1")
    (('10.0.0.5', 8000), ('::1', 81), ('db-1', None))

    Raises:
        InvalidAddressError: It has no host, or an invalid port.
    """
    try:
        parts = urlsplit(address if "//" in address else f"//{address}")
        if parts.hostname:
            return parts.hostname, parts.port
    except ValueError as error:
        raise InvalidAddressError(f"the registered address {address!r} is not HOST:PORT: {error}") from None
    raise InvalidAddressError(f"the registered address {address!r} is not HOST:PORT")


class InvalidAddressError(OSError):
    """An instance registered an address that cannot be connected to. It counts as a failed connect."""


def is_short(content_length: str | None, bytes_max: int = BUFFERED_BYTES_MAX) -> bool:
    """Return whether a ``Content-Length`` header allows reading the body within the attempt."""
    return content_length is not None and content_length.isdecimal() and int(content_length) <= bytes_max


def is_unknown_host(error: BaseException | None) -> bool:
    """Return whether an error was caused by a failed DNS lookup."""
    while error is not None and not isinstance(error, socket.gaierror):
        error = error.__cause__ or error.__context__
    return error is not None
