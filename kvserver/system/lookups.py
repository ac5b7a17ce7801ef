"""DNS lookups that outlive the connection attempts that wait for them.

A call to the system's resolver cannot be cancelled, and takes five seconds for each name server that is down. So a
process runs at most one lookup per name and port, and every attempt waits for it until its own deadline. Each lookup
has its own daemon thread: in a pool, hanging names would delay the others, and the process's exit.

A slow lookup may only have lost a packet, so the next attempt repeats its query, once. The repeat counts only if it
succeeds first; a failure of the first query ends the lookup. A name gets no further repeat until both queries have
returned, so it never occupies more than two threads.

A slow lookup often ends between two attempts, and an operation such as joining a cluster needs several connections in a
row. Its result therefore stands in for the next lookup while that one is slow too. A responsive resolver always
decides, and a slow one is followed one lookup later.

This module takes no lock, which a fork could leave held, and does not import asyncio, which ``kvctl`` avoids.
"""

from __future__ import annotations

import _thread
import os
import socket
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from copy import copy
from typing import Any, Generic, TypeVar, overload

Entry = TypeVar("Entry")

AddressInfo = tuple[socket.AddressFamily, socket.SocketKind, int, str, tuple[Any, ...]]
"""An entry in the result of ``getaddrinfo``."""

SLOW_SECONDS = 1.0
"""A lookup is slow if it takes this long (the resolver's shortest timeout), or outlasts the caller's timeout."""

REPEAT_SECONDS = SLOW_SECONDS
"""An attempt repeats the query of a lookup that has been running for this long."""

GRACE_SECONDS = 0.25
"""How long an attempt waits for a fresh result if it could use that of a slow lookup."""

RESULT_SECONDS_MAX = 60.0
"""How long a slow lookup's result is usable. This exceeds the backoffs between connection attempts."""

Query = Callable[[str, int | None], Iterable[Entry]]
"""A blocking call to the resolver, given a name and a port. An application's own resolver may depend on the port."""

# A lookup's key begins with the process ID, so that a forked child ignores its parent's lookups. The fork hooks below
# are not enough, because uWSGI forks without running them.
_Key = tuple[int, Query[Any], str, int | None]

_running: dict[_Key, Lookup[Any]] = {}
_succeeded: dict[_Key, Lookup[Any]] = {}
_repeat_claims: dict[_Key, object] = {}
"""The names whose lookup was repeated, until both queries have returned. ``setdefault`` claims a name atomically."""

# Register a fork hook too, because the process ID in the key is not always enough: in a new PID namespace, a child can
# have the same ID as its parent.
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_running.clear)
    os.register_at_fork(after_in_child=_repeat_claims.clear)


class LookupTimeoutError(TimeoutError):
    """An attempt has stopped waiting for a lookup."""

    def __init__(self, message: str = "the DNS lookup timed out; check this machine's name servers") -> None:
        super().__init__(message)


def is_ip_address(host: str) -> bool:
    """Return whether a host needs no lookup.

    >>> [is_ip_address(host) for host in ("10.0.0.1", "fe80::1%eth0", "localhost")]
    [True, True, False]
    """
    try:
        socket.inet_pton(socket.AF_INET6 if ":" in host else socket.AF_INET, host.partition("%")[0])
    except (OSError, ValueError):
        return False
    return True


def _address_info(host: str, port: int | None) -> Iterable[AddressInfo]:
    getaddrinfo = socket.getaddrinfo
    # Bypass gevent's default resolver. It would create a gevent hub, only to call the original function on yet another
    # thread.
    if _is_gevent_default(getaddrinfo):
        getaddrinfo = sys.modules["gevent.monkey"].get_original("socket", "getaddrinfo")
    try:
        # The arguments are positional, as asyncio passes them, because a replacement may accept only *args.
        return getaddrinfo(host, port, socket.AF_UNSPEC, socket.SOCK_STREAM, 0, 0)
    except UnicodeError:
        raise OSError("invalid host name: each part between dots must have 1 to 63 valid characters") from None


def _is_gevent_default(getaddrinfo: object) -> bool:
    """Return whether gevent has patched the function, and the application has chosen no resolver of its own."""
    is_patched = getaddrinfo is getattr(sys.modules.get("gevent.socket"), "getaddrinfo", None)
    return is_patched and sys.modules["gevent"].config.resolver.__module__ == "gevent.resolver.thread"


@overload
def look_up(name: str, port: int | None = None) -> Lookup[AddressInfo]: ...
@overload
def look_up(name: str, port: int | None = None, *, query: Query[Entry]) -> Lookup[Entry]: ...
def look_up(name: str, port: int | None = None, query: Query[Any] = _address_info) -> Lookup[Any]:
    """Return the running lookup of a name, after starting one if necessary. By default it calls ``getaddrinfo``.

    Raises:
        OSError: No thread can be started.
    """
    for key, ended in _succeeded.copy().items():
        if ended.is_expired:
            _succeeded.pop(key, None)
    key = (os.getpid(), query, name, port)
    new: Lookup[Any] = Lookup(key)
    try:
        lookup = _running.setdefault(key, new)
        if lookup is new:
            _start_os_thread(new.run)
        else:
            lookup.repeat_if_slow()
    except BaseException as error:
        # Unregister a lookup whose thread did not start. Otherwise all later attempts would wait for it forever.
        if _running.get(key) is new:
            _running.pop(key, None)
        if isinstance(error, RuntimeError):
            raise OSError(f"cannot start the DNS lookup: {error}") from error
        raise
    return lookup


class Lookup(Generic[Entry]):
    """A query to the resolver and its possible repeat, shared by all threads and event loops of a process.

    An attempt waits up to :meth:`wait_seconds` for :meth:`notifying` to wake it, and then takes :meth:`result`.
    """

    def __init__(self, key: _Key) -> None:
        self._key = key
        self._started_at = time.monotonic()
        self._ended_at = self._started_at
        self._outcome: list[Entry] | Exception | None = None
        self._reported: list[list[Entry] | Exception] = []
        """The queries' outcomes. Appending is atomic, so both threads agree on which one came first."""
        self._returned_queries: set[str] = set()
        self._waiters: set[Callable[[], None]] = set()

    @property
    def is_expired(self) -> bool:
        """Whether the result of this finished lookup is too old to use."""
        return time.monotonic() - self._ended_at >= RESULT_SECONDS_MAX

    def run(self) -> None:
        """Call the resolver, and wake the waiting attempts."""
        _, query, name, port = self._key
        outcome: list[Entry] | Exception
        try:
            outcome = list(query(name, port))
        except Exception as error:
            outcome = error.with_traceback(None)
        self._end(outcome)
        self._note_return("first")

    def repeat_if_slow(self) -> None:
        """Start a second query if the first is overdue, unless the name has a repeat already."""
        if time.monotonic() - self._started_at < REPEAT_SECONDS:
            return
        claim = object()
        if _repeat_claims.setdefault(self._key, claim) is claim:
            try:
                _start_os_thread(self._repeat)
            except RuntimeError:
                # No thread is available, but the first query may still succeed.
                self._note_return("repeat")

    def _repeat(self) -> None:
        _, query, name, port = self._key
        # Ignore an error from the repeated query, because an overloaded name server may reject it and still answer the
        # first one. Only the first query reports errors.
        with suppress(Exception):
            self._end(list(query(name, port)))
        self._note_return("repeat")

    def _note_return(self, query: str) -> None:
        self._returned_queries.add(query)
        if self._returned_queries == {"first", "repeat"}:
            _repeat_claims.pop(self._key, None)

    def _end(self, outcome: list[Entry] | Exception) -> None:
        """Publish an outcome, unless the other query has ended the lookup already."""
        self._reported.append(outcome)
        if self._reported[0] is not outcome:
            return
        if isinstance(outcome, Exception):
            _succeeded.pop(self._key, None)
        else:
            self._ended_at = time.monotonic()
            _succeeded[self._key] = self
        # Unregister the lookup before publishing its outcome, so that a caller that sees the outcome and retries starts
        # a new lookup.
        _running.pop(self._key, None)
        self._outcome = outcome
        for wake in self._waiters.copy():
            wake()

    @contextmanager
    def notifying(self, wake: Callable[[], None]) -> Iterator[None]:
        """Call ``wake`` at least once, on any thread, if the lookup ends before the block does."""
        self._waiters.add(wake)
        try:
            if self._outcome is not None:
                wake()
            yield
        finally:
            self._waiters.discard(wake)

    def wait_seconds(self, timeout: float) -> float:
        """Return how long an attempt with this timeout should wait."""
        return timeout if self._slow_result(timeout) is None else min(timeout, GRACE_SECONDS)

    def result(self, timeout: float) -> list[Entry]:
        """Return the result for an attempt with this timeout, without waiting.

        Raises:
            LookupTimeoutError: There is none yet.
            OSError: The name is unknown or invalid.
        """
        outcome = self._slow_result(timeout) if self._outcome is None else self._outcome
        if outcome is None:
            raise LookupTimeoutError
        if isinstance(outcome, Exception):
            # Raise a copy, because several callers share this outcome and each needs its own traceback.
            raise copy(outcome)
        return list(outcome)

    def _slow_result(self, timeout: float) -> list[Entry] | Exception | None:
        previous = _succeeded.get(self._key)
        if previous is None or previous._ended_at - previous._started_at < min(timeout, SLOW_SECONDS):
            return None
        return previous._outcome


def _start_os_thread(target: Callable[[], None]) -> None:
    """Start a daemon thread, also under gevent: a greenlet runs only while the thread that has spawned it yields."""
    monkey = sys.modules.get("gevent.monkey")
    start = _thread.start_new_thread if monkey is None else monkey.get_original("_thread", "start_new_thread")
    if monkey is not None and monkey.is_module_patched("socket"):
        # Make gevent import its resolver on this thread. Importing dnspython can run a subprocess, which gevent forbids
        # on the new thread.
        _ = sys.modules["gevent"].config.resolver

    def run() -> None:
        target()
        # Under gevent, a custom resolver creates a hub for this thread. Destroy that hub, or its file descriptors would
        # leak.
        hubs = sys.modules.get("gevent._hub_local")
        if hubs is not None and (hub := hubs.get_hub_if_exists()) is not None:
            hub.resolver.close()
            # Let the hub finish first. The c-ares resolver closes in a callback, and a hub that is destroyed while it
            # runs is never freed.
            hub.join(GRACE_SECONDS)
            hub.destroy(destroy_loop=True)

    start(run, ())
