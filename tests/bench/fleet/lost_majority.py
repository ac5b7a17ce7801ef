"""Failures that leave the cluster without a leader, so that the members reconnect while the whole fleet does too."""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from urllib.parse import urlsplit

from tests.bench.fleet.servers import Cluster, Counters, running
from tests.kvserver.cluster.machines import JoiningProcess
from tests.support.clusters import MemberProcess
from tests.support.processes import ServerProcess

RESTART_DELAY_SECONDS = 3.0
"""How long the restarted member is down. In this time, the fleet turns to the only member that is left."""

OUTAGE_SECONDS = 25.0

ELECTION_WAIT_SECONDS_MAX = 60.0

POLL_SECONDS = 0.05


class NoLeaderError(Exception):
    """The cluster has stayed without a leader, although a majority of its members could be reached."""


def _elections(members: list[ServerProcess]) -> int:
    """Count the elections in the members' logs. A request would wait in the same queue as the fleet."""
    return sum(member.log_path.read_text().count("became leader") for member in members)


def _wait_for_election(members: list[ServerProcess], elections_before: int, since: float) -> None:
    while _elections(members) == elections_before:
        if time.monotonic() - since > ELECTION_WAIT_SECONDS_MAX:
            raise NoLeaderError(f"no leader within {ELECTION_WAIT_SECONDS_MAX:.0f} s")
        time.sleep(POLL_SECONDS)
    print(f"  a leader after {time.monotonic() - since:.1f} s", file=sys.stderr)


@contextmanager
def degraded_restart(cluster: Cluster) -> Iterator[float]:
    """Kill the leader and a follower, and restart the follower. The leader stays down until the fleet has recovered."""
    members = running(cluster)
    leader = next(member for member in members if Counters(member).is_leader)
    follower = next(member for member in members if member is not leader)
    follower.kill()
    leader.kill()
    time.sleep(RESTART_DELAY_SECONDS)
    elections = _elections(members)
    restarted_at = time.monotonic()
    follower.start(wait=False)
    _wait_for_election(members, elections, restarted_at)
    yield restarted_at
    leader.start()


@contextmanager
def network_outage(cluster: Cluster) -> Iterator[float]:
    """Drop all packets to and from the members for a while. This process must have a network namespace of its own."""
    members = running(cluster)
    ports = ", ".join(str(port) for member in members for port in (member.port, _peer_port(member)))
    _nft(
        "add table inet outage",
        "add chain inet outage input { type filter hook input priority 0; }",
        f"add rule inet outage input tcp dport {{ {ports} }} drop",
        f"add rule inet outage input tcp sport {{ {ports} }} drop",
    )
    try:
        time.sleep(OUTAGE_SECONDS)
        elections = _elections(members)
    finally:
        _nft("delete table inet outage")
    restored_at = time.monotonic()
    _wait_for_election(members, elections, restored_at)
    yield restored_at


def _peer_port(member: ServerProcess) -> int | None:
    assert isinstance(member, MemberProcess | JoiningProcess)
    return urlsplit(member.peer_url if isinstance(member, MemberProcess) else f"//{member.peer_address}").port


def _nft(*commands: str) -> None:
    subprocess.run(["nft", "--file", "-"], input="\n".join(commands) + "\n", text=True, check=True)
