"""The faults, each as a context manager that ends it."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, replace
from enum import Enum
from typing import Literal

from tests.campaigns.network.topology import Nat, address_set, firewall
from tests.kvserver.cluster.machines import JoiningProcess
from tests.support.small_disk import fill_disk

DISK_BYTES = 32 << 20
"""Each member's volume. A new log segment takes a sixteenth of the free space."""

_FILLER_BYTES = 128 << 10

_FIRST_FAULT_SECONDS = 10.0
_BETWEEN_FAULTS_SECONDS = 10.0


@dataclass(frozen=True)
class Target:
    """The member that a fault is aimed at, and its surroundings."""

    member: JoiningProcess
    peers: list[JoiningProcess]
    nat: Nat

    @property
    def peer_hosts(self) -> str:
        return address_set(peer.host for peer in self.peers)


class Route(Enum):
    """How one of the applications reaches the cluster. The others always know every member."""

    DIRECT = "knows every member"
    HAPROXY = "is behind haproxy"
    HAPROXY_HTTP2 = "is behind haproxy in HTTP/2 mode"
    NGINX = "is behind nginx"
    SINGLE = "knows only one healthy member"
    STRANDED = "knows only that member"

    @property
    def ends_http2(self) -> bool:
        """Whether a proxy terminates HTTP/2, so that the proxy and not a member answers the application's pings."""
        return self in (Route.HAPROXY_HTTP2, Route.NGINX)


@dataclass(frozen=True)
class Fault:
    """A row of the table.

    Attributes:
        affects: The role of the one member that it affects first, or "all".
    """

    name: str
    description: str
    affects: Literal["leader", "follower", "all"]
    inject: Callable[[Target], AbstractContextManager[None]]
    route: Route = Route.DIRECT


def _black_hole_rules(member: JoiningProcess) -> list[str]:
    return [f"ip saddr {member.host} drop", f"ip daddr {member.host} drop"]


def _black_hole(target: Target) -> AbstractContextManager[None]:
    return firewall(*_black_hole_rules(target.member))


@contextmanager
def _black_hole_two_in_turn(target: Target) -> Iterator[None]:
    """Send the first member's clients to the second, so that they meet both faults."""
    spared, second = target.peers
    reject_clients = f"ip daddr {spared.host} tcp dport {spared.port} tcp flags syn reject with tcp reset"
    with firewall(*_black_hole_rules(target.member), reject_clients):
        time.sleep(_FIRST_FAULT_SECONDS)
    time.sleep(_BETWEEN_FAULTS_SECONDS)
    with firewall(*_black_hole_rules(second)):
        yield


def _block_outgoing_connections(target: Target) -> AbstractContextManager[None]:
    host = target.member.host
    return firewall(*(f"ip saddr {host} ip daddr {peer.host} tcp dport {peer.port + 1} drop" for peer in target.peers))


def _drop_packets_from_peers(target: Target) -> AbstractContextManager[None]:
    return firewall(f"ip saddr {target.peer_hosts} ip daddr {target.member.host} drop")


def _lose_packets(_: Target) -> AbstractContextManager[None]:
    return firewall("numgen random mod 100 < 5 drop")


@contextmanager
def _forget_connections(target: Target) -> Iterator[None]:
    target.nat.forget()
    yield


@contextmanager
def _fill_disk(target: Target) -> Iterator[None]:
    """Fill the volume, and then the rest of the log segment, which the member has allocated in advance."""
    ballast = target.member.data_dir.parent / "ballast"
    fill_disk(ballast)
    with target.peers[0].client() as client:
        for _ in range(DISK_BYTES // 16 // _FILLER_BYTES):
            client.put("filler", os.urandom(_FILLER_BYTES))
    try:
        yield
    finally:
        ballast.unlink()


_DIRECT_FAULTS = [
    Fault("leader", "the leader is black-holed", "leader", _black_hole),
    Fault("follower", "a follower is black-holed", "follower", _black_hole),
    Fault(
        "second",
        "a second member goes silent ten seconds after the first has recovered",
        "follower",
        _black_hole_two_in_turn,
    ),
    Fault("leader-out", "the leader cannot connect to its peers", "leader", _block_outgoing_connections),
    Fault("follower-out", "a follower cannot connect to its peers", "follower", _block_outgoing_connections),
    Fault("follower-in", "a follower gets no packets from its peers", "follower", _drop_packets_from_peers),
    Fault("disk", "a follower's disk is full", "follower", _fill_disk),
    Fault("loss", "5 % of all packets are lost", "all", _lose_packets),
    Fault("nat", "a NAT forgets the applications' connections", "all", _forget_connections),
]


def _with_route(route: Route, *names: str) -> Iterator[Fault]:
    faults = {fault.name: fault for fault in _DIRECT_FAULTS}
    for name in names:
        description = f"{faults[name].description}, and a client {route.value}"
        yield replace(
            faults[name], name=f"{route.name.lower().replace('_', '-')}-{name}", description=description, route=route
        )


FAULTS = [
    *_DIRECT_FAULTS,
    *_with_route(Route.HAPROXY, "leader", "follower", "follower-in", "disk"),
    *_with_route(Route.HAPROXY_HTTP2, "follower"),
    *_with_route(Route.NGINX, "follower"),
    *_with_route(Route.SINGLE, "leader", "leader-out", "nat"),
    *_with_route(Route.STRANDED, "follower", "follower-in"),
]
