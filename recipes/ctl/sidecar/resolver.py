"""Resolves the host names of instances, and refreshes their IP addresses in the background.

Lookups run the system resolver in dedicated threads, so an unknown or slow name does not delay the others. Cached
addresses are dropped when the resolver reports that a name has none, but kept when the resolver is unreachable.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Collection, Iterable
from ipaddress import IPv4Address, IPv6Address, ip_address

from kvserver.system.dialing import resolve
from recipes._runtime.lifecycle import start_detached
from recipes._runtime.loggers import get_logger

logger = get_logger(__name__)

REFRESH_SECONDS = 10.0
"""Interval between lookups of an instance's host name. The system resolver does not report a TTL."""

LOOKUPS_MAX = 64
"""Maximum host name lookups that are awaited concurrently. Each occupies a thread."""

IpAddress = IPv4Address | IPv6Address

_NO_ADDRESS = {socket.EAI_NONAME, getattr(socket, "EAI_NODATA", socket.EAI_NONAME)}


def parse_ip(host: str) -> IpAddress | None:
    """Parse a host as an IP address. Return None if it is a name."""
    try:
        return ip_address(host)
    except ValueError:
        return None


class HostResolver:
    """Tracks the IP addresses of host names.

    Args:
        on_change: Called when the addresses of a name have changed.
    """

    def __init__(self, on_change: Callable[[], object]) -> None:
        self._on_change = on_change
        self._slots = asyncio.Semaphore(LOOKUPS_MAX)
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._addresses: dict[str, list[IpAddress]] = {}

    def addresses(self, host: str) -> list[IpAddress]:
        """Return the known addresses of a host, sorted, IPv4 first."""
        return [address] if (address := parse_ip(host)) else self._addresses.get(host, [])

    def follow(self, hosts: Iterable[str]) -> list[asyncio.Future[None]]:
        """Start tracking hosts. Return a future for each new name that completes after its first lookup."""
        started = []
        for host in hosts:
            if host and host not in self._tasks and not parse_ip(host):
                started.append(asyncio.get_running_loop().create_future())
                self._tasks[host] = start_detached(self._refresh(host, started[-1]), name=f"resolve {host}")
        return started

    def keep_only(self, hosts: Collection[str]) -> None:
        """Stop tracking all other hosts."""
        for host in self._tasks.keys() - hosts:
            self._tasks.pop(host).cancel()
            self._addresses.pop(host, None)

    def close(self) -> None:
        """Stop tracking, without waiting for lookups in flight."""
        self.keep_only(())

    async def _refresh(self, host: str, first_lookup: asyncio.Future[None]) -> None:
        logged = ""
        while True:
            known = self.addresses(host)
            # If the lookup fails, the known addresses are kept.
            found = known
            try:
                async with self._slots:
                    found = await _look_up(host)
                logged = ""
            except (OSError, ValueError) as error:
                # Drop the known addresses only if the resolver says that the host has no address. Keep them after any
                # other error, including the ValueError for an invalid host name.
                if isinstance(error, socket.gaierror) and error.errno in _NO_ADDRESS:
                    found = []
                outcome = "keeping its last known addresses" if found else "skipping it"
                if outcome != logged:
                    logger.warning("cannot resolve the host %r (%s): %s", host, error, outcome)
                logged = outcome
            if found != known:
                self._addresses[host] = found
                self._on_change()
            if not first_lookup.done():
                first_lookup.set_result(None)
            await asyncio.sleep(REFRESH_SECONDS)


async def _look_up(host: str) -> list[IpAddress]:
    # Remove the zone of an IPv6 address, such as "%eth0".
    found = {ip_address(address.partition("%")[0]) for address in await resolve(host)}
    return sorted(found, key=lambda address: (address.version, address.packed))
