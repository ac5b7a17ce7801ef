"""Matches certificates against host names and addresses, by the rules of Go and etcd.

Certificates are in the format of ``ssl.SSLSocket.getpeercert``.
"""

from __future__ import annotations

import ipaddress
import socket
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from typing import Any

from kvserver.system.dialing import first_to_connect, wait_for_lookup
from kvserver.system.dialing import resolve as resolve_name
from kvserver.system.lookups import look_up

HOSTS_FILE = "/etc/hosts"

Certificate = Mapping[str, Any]

Resolve = Callable[[str], Awaitable[frozenset[str]]]
"""A DNS resolver: returns the names of an address or the addresses of a name, possibly none."""


def common_name_of(certificate: Certificate) -> str:
    """Return the common name of a certificate; empty if it has none.

    >>> common_name_of({"subject": ((("organizationName", "Example"),), (("commonName", "deploy"),))})
    'deploy'
    """
    names = [value for part in certificate.get("subject", ()) for name, value in part if name == "commonName"]
    return str(names[-1]) if names else ""


def is_for_host(certificate: Certificate, host: str) -> bool:
    """Return whether a certificate's alternative names match a host; the common name is ignored.

    >>> certificate = {"subjectAltName": (("DNS", "*.example.com"), ("IP Address", "10.0.0.1"))}
    >>> [is_for_host(certificate, host) for host in ("a.example.com", "a.b.example.com", "example.com", "10.0.0.1")]
    [True, False, False, True]
    """
    address = _address_of(host)
    if address is not None:
        return any(_address_of(one) == address for one in _alt_names(certificate, "IP Address"))
    wanted = host.lower().removesuffix(".")
    label, _, parent = wanted.partition(".")
    for name in _alt_names(certificate, "DNS"):
        name = name.lower().removesuffix(".")
        if name == wanted or (label and parent and name == f"*.{parent}"):
            return True
    return False


async def is_from(certificate: Certificate, address: str, resolve: Resolve) -> bool:
    """Return whether a peer's certificate matches its source IP address, directly or through DNS.

    A certificate without alternative names is not bound to a machine and matches any address.
    """
    names = _alt_names(certificate, "DNS")
    if not names and not _alt_names(certificate, "IP Address"):
        return True
    if is_for_host(certificate, address):
        return True
    if not names:
        return False

    async def confirm(host: str) -> bool:
        found = await resolve(host)
        if host == address:
            matches = any(is_for_host({"subjectAltName": (("DNS", name),)}, one) for one in found for name in names)
        else:
            matches = address in found
        if not matches:
            raise _MismatchError
        return True

    def skip_mismatch(_: str, error: BaseException) -> None:
        if not isinstance(error, _MismatchError):
            raise error

    # A certificate that several members share can name a host whose DNS lookup hangs. The lookups therefore overlap,
    # with staggered starts, and the first match wins.
    hosts = [address, *(name for name in names if not name.startswith("*."))]
    return bool(await first_to_connect(hosts, confirm, lambda _: None, skip_mismatch))


class _MismatchError(Exception):
    """One lookup does not link a certificate to an address."""


def _alt_names(certificate: Certificate, kind: str) -> list[str]:
    return [value for name, value in certificate.get("subjectAltName", ()) if name == kind]


def _address_of(text: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    try:
        address = ipaddress.ip_address(text.strip().strip("[]"))
    except ValueError:
        return None
    return getattr(address, "ipv4_mapped", None) or address


async def resolve(host: str) -> frozenset[str]:
    """Query the system resolver; see :data:`Resolve`."""
    try:
        if _address_of(host) is None:
            return frozenset(await resolve_name(host))
        return frozenset(await wait_for_lookup(look_up(host, query=_names_of)))
    except OSError:
        return frozenset()


def _names_of(address: str, _port: int | None = None) -> frozenset[str]:
    """Return all names of an address. libc reads only one matching line of the hosts file; Go reads them all."""
    names: list[str] = []
    # The lookup fails if the address has no reverse DNS entry.
    with suppress(OSError):
        name, aliases, _ = socket.gethostbyaddr(address)
        names += (name, *aliases)
    wanted = _address_of(address)
    # Not every system has a hosts file.
    with suppress(OSError), open(HOSTS_FILE, encoding="utf-8", errors="replace") as file:
        for line in file:
            words = line.partition("#")[0].split()
            if words and _address_of(words[0]) == wanted:
                names += words[1:]
    return frozenset(name.removesuffix(".") for name in names)
