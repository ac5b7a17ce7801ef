"""Defaults ``--initial-advertise-peer-urls`` to the member's own entry in ``--initial-cluster``.

Many Compose files for etcd omit the flag. The entry is used only if it leads to the member's own listener. Otherwise a
copied ``--name`` would give two machines one member id, and a forgotten ``--listen-peer-urls`` would start a member
that no peer can reach.

A restart needs the URLs too: the member sends them to its peers, and uses them to check that the data directory is its
own. It must not depend on DNS, so the stored member list can also confirm the entry.
"""

from __future__ import annotations

import socket
from collections.abc import Iterable
from dataclasses import replace

from kvserver.config import Config
from kvserver.config.flag_parsing import address_of, canonical_urls
from kvserver.config.options import DEFAULT_PEER_URL
from kvserver.node.core.membership import Member
from kvserver.system.dialing import resolve, socket_address

RESTART_LOOKUP_SECONDS = 1.0
"""How long a restart waits for DNS before it relies on the stored member list alone."""


async def with_resolved_entry(config: Config, *, is_restart: bool) -> Config:
    """Return the configuration with the member's entry as its advertised URLs, if they resolve to this machine."""
    urls = _candidate_urls(config)
    is_joining = config.initial_cluster_state == "existing" and not is_restart
    if not urls or is_joining:
        return config
    for url in urls:
        if not await _is_this_machine(address_of(url).host, RESTART_LOOKUP_SECONDS if is_restart else None):
            return config
    return replace(config, initial_advertise_peer_urls=urls)


def with_stored_entry(config: Config, member_id: int, members: Iterable[Member]) -> Config:
    """Return the configuration with the member's entry as its advertised URLs, if the stored member list agrees."""
    urls = _candidate_urls(config)
    stored = (url for member in members if member.member_id == member_id for url in member.peer_urls)
    if urls and canonical_urls(stored) == canonical_urls(urls):
        return replace(config, initial_advertise_peer_urls=urls)
    return config


def _candidate_urls(config: Config) -> tuple[str, ...]:
    """Return the URLs of the member's entry if the flag is omitted and wildcard listeners serve them all, or ()."""
    urls = config.initial_members.get(config.name, ())
    if config.initial_advertise_peer_urls != (DEFAULT_PEER_URL,) or urls == (DEFAULT_PEER_URL,):
        return ()
    served = {
        (listener.port, listener.secure)
        for listener in map(address_of, config.listen_peer_urls)
        if listener.host in ("0.0.0.0", "::") and listener.port
    }
    return urls if all((address.port, address.secure) in served for address in map(address_of, urls)) else ()


async def _is_this_machine(host: str, timeout_seconds: float | None) -> bool:
    try:
        return any(map(_is_local_address, await resolve(host, timeout_seconds)))
    except OSError:
        return False


def _is_local_address(ip_address: str) -> bool:
    """Ask the kernel whether this machine has an address. No packet is sent."""
    family, address = socket_address(ip_address, 0)
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.bind(address)
            # With net.ipv4.ip_nonlocal_bind, Linux binds to any address, but still finds no route from a foreign one.
            probe.connect(probe.getsockname())
    except OSError:
        return False
    return True
