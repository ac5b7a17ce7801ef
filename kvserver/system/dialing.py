"""Staggered connection attempts, as in Happy Eyeballs (RFC 8305), to several endpoints or to the addresses of a name.

Each attempt starts shortly after the previous one, or as soon as that one fails, and the first to succeed wins. A
refused connection therefore costs nothing, and an address that drops packets costs 250 ms.

asyncio and Tornado race only the TCP handshake, which the kernel also completes for a frozen process. Here the caller
decides what an attempt includes, such as the server's first response.
"""

from __future__ import annotations

import asyncio
import math
import socket
from collections import deque
from collections.abc import Callable, Coroutine, Iterable, Sequence
from contextlib import suppress
from types import BuiltinMethodType
from typing import Any, TypeVar

from kvserver.system.lookups import AddressInfo, Entry, Lookup, LookupTimeoutError, is_ip_address, look_up
from kvserver.system.tcp import addresses_in, connect_progress

Candidate = TypeVar("Candidate")
Result = TypeVar("Result")

STAGGER_SECONDS = 0.25
"""How long a connection attempt may take before the next one starts concurrently."""

STAGGER_STEPS = 5
"""The stagger is split into this many timers, so that it lasts at least as many loop iterations as connecting does.
Otherwise a busy loop would blame the server for its own delay, and dial every candidate."""


async def first_to_connect(
    candidates: Iterable[Candidate],
    connect: Callable[[Candidate], Coroutine[Any, Any, Result]],
    discard: Callable[[Result], None],
    on_failure: Callable[[Candidate, BaseException], None],
) -> Result | None:
    """Return the result of the first attempt that succeeds, or None if all have failed.

    Args:
        candidates: In order of preference.
        connect: Makes one attempt. It is cancelled if another one wins.
        discard: Receives the result of an attempt that has succeeded too late.
        on_failure: Receives each error, and may raise it to end all attempts.
    """
    waiting = deque(candidates)
    dialing: dict[asyncio.Task[Result], Candidate] = {}
    loop = asyncio.get_running_loop()
    try:
        while waiting or dialing:
            if waiting:
                candidate = waiting.popleft()
                dialing[loop.create_task(connect(candidate))] = candidate
            step = STAGGER_SECONDS / STAGGER_STEPS if waiting else None
            for _ in range(STAGGER_STEPS):
                done, _pending = await asyncio.wait(dialing, timeout=step, return_when=asyncio.FIRST_COMPLETED)
                if done:
                    break
            for task in done:
                candidate = dialing.pop(task)
                error = task.exception()
                if error is None:
                    return task.result()
                on_failure(candidate, error)
        return None
    finally:
        await _end(list(dialing), discard)


async def _end(attempts: Sequence[asyncio.Task[Result]], discard: Callable[[Result], None]) -> None:
    for attempt in attempts:
        if not attempt.cancel() and not attempt.cancelled() and attempt.exception() is None:
            discard(attempt.result())
    if pending := [attempt for attempt in attempts if not attempt.done()]:
        for attempt in pending:
            attempt.add_done_callback(_mark_retrieved)
        await asyncio.wait(pending)


def _mark_retrieved(attempt: asyncio.Task[Any]) -> None:
    if not attempt.cancelled():
        attempt.exception()


async def resolve(host: str, timeout_seconds: float | None = None, *, port: int | None = None) -> list[str]:
    """Return a host's IP addresses in the system's order of preference.

    Raises:
        LookupTimeoutError: The timeout has passed. Unless the loop has its own resolver, the lookup continues and
            serves the next call, as it does after a cancellation.
        OSError: The name is unknown or invalid.
    """
    return [host] if is_ip_address(host) else addresses_in(await _address_info(host, port, timeout_seconds))


async def resolve_with_ports(host: str, port: int) -> list[tuple[str, int]]:
    """Like :func:`resolve`, with the port of each address, which an application's own resolver may have changed."""
    if is_ip_address(host):
        return [(host, port)]
    entries = await _address_info(host, port, None)
    return list(dict.fromkeys((address, entry[4][1]) for entry in entries for address in addresses_in([entry])))


async def _address_info(host: str, port: int | None, timeout_seconds: float | None) -> Sequence[AddressInfo]:
    """Return the result of a shared lookup, or of the loop's ``getaddrinfo`` if the application has replaced that."""
    getaddrinfo = asyncio.get_running_loop().getaddrinfo
    if _is_standard(getaddrinfo):
        return await wait_for_lookup(look_up(host, port), timeout_seconds)
    try:
        async with asyncio.timeout(timeout_seconds):
            return await getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except TimeoutError as error:
        raise LookupTimeoutError from error


def _is_standard(method: object) -> bool:
    """Return whether an event loop's method is that of asyncio or uvloop. In an older uvloop, it is a built-in."""
    # A library may have monkey-patched the method on the class itself. Identify its module by its globals, because
    # functools.wraps copies __module__ from the original.
    module = getattr(method, "__globals__", {}).get("__name__")
    return module in ("asyncio.base_events", "uvloop.loop") or isinstance(method, BuiltinMethodType)


def socket_address(ip_address: str, port: int) -> tuple[socket.AddressFamily, tuple[Any, ...]]:
    """Return the address family and the argument of ``socket.connect`` for a result of :func:`resolve`.

    >>> socket_address("fe80::1%3", 80)[1]
    ('fe80::1', 80, 0, 3)
    """
    if ":" not in ip_address:
        return socket.AF_INET, (ip_address, port)
    host, _, zone = ip_address.partition("%")
    if not zone:
        return socket.AF_INET6, (host, port)
    return socket.AF_INET6, (host, port, 0, int(zone) if zone.isdecimal() else socket.if_nametoindex(zone))


async def wait_for_lookup(lookup: Lookup[Entry], timeout_seconds: float | None = None) -> list[Entry]:
    """Return the result of a lookup. Raises the same errors as :func:`resolve`."""
    loop = asyncio.get_running_loop()
    ended = asyncio.Event()

    def wake() -> None:
        # RuntimeError means that the event loop has been closed, so there is no waiter to wake.
        with suppress(RuntimeError):
            loop.call_soon_threadsafe(ended.set)

    timeout = math.inf if timeout_seconds is None else timeout_seconds
    seconds = lookup.wait_seconds(timeout)
    with lookup.notifying(wake), suppress(TimeoutError):
        async with asyncio.timeout(None if seconds == math.inf else seconds):
            await ended.wait()
    return lookup.result(timeout)


async def connect_to_any(
    addresses: Sequence[Candidate],
    connect: Callable[[Candidate], Coroutine[Any, Any, Result]],
    discard: Callable[[Result], None],
) -> Result:
    """Like :func:`first_to_connect`, for the addresses of one name. If all fail, raise the most informative error."""
    if len(addresses) == 1:
        return await connect(addresses[0])
    errors: list[BaseException] = []
    try:
        result = await first_to_connect(addresses, connect, discard, lambda _, error: errors.append(error))
        if result is None:
            raise max(errors, key=connect_progress)
        return result
    finally:
        # Break a reference cycle: the raised error's traceback refers to this frame, which holds the list of errors.
        errors.clear()
