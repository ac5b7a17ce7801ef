"""The fleet's servers: their counters, and the ways in which they fail."""

from __future__ import annotations

import os
import re
import resource
import signal
import threading
import time
import urllib.request
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress

from tests.bench.fleet.processes import WAIT_SECONDS_MAX
from tests.bench.load import cpu_seconds
from tests.kvserver.cluster.secured import SecuredCluster
from tests.support.clusters import ClusterProcesses
from tests.support.processes import ServerProcess

Cluster = ClusterProcesses | SecuredCluster

Failure = Callable[[Cluster], AbstractContextManager[float | None]]
"""Causes a failure on entry. The fleet recovers inside the block, and all members run again after it.

A failure that lasts for a while yields the monotonic time at which it ended, and the recovery counts from then."""

THROTTLED_SHARE = 1 / 3

THROTTLE_PERIOD_SECONDS = 0.1
"""A throttled server gets its quota once in this time, which is a cgroup's default period."""

THROTTLE_CHECK_SECONDS_MIN = 0.002

THROTTLE_SECONDS_MAX = 60.0
"""A throttled server gets its whole core back after this long, so that a fleet that has collapsed still recovers."""


class Counters:
    """One reading of a server's metrics."""

    def __init__(self, node: ServerProcess) -> None:
        url = f"{node.client_url}/metrics"
        with urllib.request.urlopen(url, timeout=WAIT_SECONDS_MAX, context=node.context) as response:
            self._text = response.read().decode()
        self._lines = self._text.splitlines()
        self.at = time.monotonic()
        self.cpu = cpu_seconds(node.pid)
        self.received = self._total("grpc_server_msg_received_total")
        self.renewals = self._total("grpc_server_msg_received_total", "LeaseKeepAlive")
        self.sent_bytes = self._total("etcd_network_client_grpc_sent_bytes_total")
        self.is_leader = self._total("etcd_server_is_leader") > 0
        slow_watchers = self._total("etcd_debugging_mvcc_slow_watcher_total")
        self.synced_watchers = self._total("etcd_debugging_mvcc_watcher_total") - slow_watchers

    def received_by(self, method: str) -> float:
        """Return the number of one method's request messages."""
        return self._total("grpc_server_msg_received_total", f'grpc_method="{method}"')

    def requests(self) -> Counter[str]:
        """Return the number of request messages of each method."""
        methods = set(re.findall(r'grpc_method="(\w+)"', self._text))
        return Counter({method: round(self.received_by(method)) for method in methods})

    def _total(self, name: str, label: str = "") -> float:
        return sum(float(line.split()[-1]) for line in self._lines if line.startswith(name) and label in line)


def running(cluster: Cluster) -> list[ServerProcess]:
    """Return the members that are running."""
    members = cluster if isinstance(cluster, SecuredCluster) else cluster.members.values()
    return [member for member in members if member.is_running]


def admin_variables(cluster: Cluster) -> dict[str, str]:
    """Return the environment variables of a client that may do everything."""
    return cluster.root_env if isinstance(cluster, SecuredCluster) else {"ETCDCTL_ENDPOINTS": cluster.endpoints}


def cluster_cpu_seconds(cluster: Cluster) -> float:
    """Return the CPU time of the running members plus that of all child processes that have ended."""
    ended = resource.getrusage(resource.RUSAGE_CHILDREN)
    return ended.ru_utime + ended.ru_stime + sum(cpu_seconds(member.pid) for member in running(cluster))


def cpu_clock(pid: int) -> int:
    """Return the clock of a process's CPU time, as Linux's ``clock_getcpuclockid`` does. ``/proc`` counts in 10 ms."""
    return (~pid << 3) | 2


@contextmanager
def throttled(
    server: ServerProcess, share: float = THROTTLED_SHARE, seconds: float = THROTTLE_SECONDS_MAX
) -> Iterator[None]:
    """Limit a server to a share of one core, as a cgroup does: it is stopped whenever it has used its CPU quota."""
    ended = threading.Event()
    until = time.monotonic() + seconds
    quota = share * THROTTLE_PERIOD_SECONDS
    clock = cpu_clock(server.pid)

    def throttle() -> None:
        # Use real-time priority if permitted. If this thread wakes late, the server exceeds its quota, and is then
        # stopped for seconds.
        with suppress(PermissionError):
            os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))
        checked_at, used = time.monotonic(), time.clock_gettime(clock)
        credit = quota
        while (now := time.monotonic()) < until:
            used_before, used = used, time.clock_gettime(clock)
            credit = min(credit + (now - checked_at) * share - (used - used_before), quota)
            checked_at = now
            os.kill(server.pid, signal.SIGCONT if credit > 0 else signal.SIGSTOP)
            if ended.wait(max(credit, THROTTLE_CHECK_SECONDS_MIN) if credit > 0 else (quota - credit) / share):
                break
        os.kill(server.pid, signal.SIGCONT)

    thread = threading.Thread(target=throttle)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()


@contextmanager
def restart(cluster: Cluster) -> Iterator[None]:
    """Kill the only member, and start it again."""
    (server,) = running(cluster)
    server.kill()
    server.start(wait=False)
    server.wait_ready(WAIT_SECONDS_MAX)
    yield


@contextmanager
def throttled_restart(cluster: Cluster) -> Iterator[None]:
    """Kill the only member, and start it again on a third of a core."""
    (server,) = running(cluster)
    server.kill()
    server.start(wait=False)
    with throttled(server):
        server.wait_ready(WAIT_SECONDS_MAX)
        yield


@contextmanager
def killed_leader(cluster: Cluster) -> Iterator[None]:
    """Kill the leader. It stays down until the fleet has recovered."""
    leader = next(member for member in running(cluster) if Counters(member).is_leader)
    leader.kill()
    yield
    leader.start()


@contextmanager
def rolling_restart(cluster: Cluster) -> Iterator[None]:
    """Stop and start each member, as soon as the previous one is healthy."""
    for member in running(cluster):
        member.stop()
        member.start(wait=False)
        member.wait_ready(WAIT_SECONDS_MAX)
    yield
