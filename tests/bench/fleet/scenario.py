"""What every kind of fleet goes through: its start, and its recovery from server failures."""

from __future__ import annotations

import sys
import time
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from itertools import count
from pathlib import Path

from recipes import RangeResult, sync
from recipes._core.mirror.prefix_mirror import RECHECK_SECONDS_MAX
from recipes.service.recipe_use import RecipeUse
from tests.bench.fleet.processes import WAIT_SECONDS_MAX, Fleet
from tests.bench.fleet.servers import Cluster, Counters, Failure, admin_variables, cluster_cpu_seconds, running
from tests.bench.load import cpu_seconds
from tests.bench.users import grant
from tests.kvserver.cluster.secured import SecuredCluster

PROCESSES = 4

QUIET_SECONDS = 3.0
"""The fleet has settled when the store has not changed for this long."""

POLL_SECONDS = 0.25

TTL_SECONDS = 10
"""The default TTL of an instance's lease."""

USER = "fleet"

RESUMED_SHARE = 0.99
"""The share of the new fleet's watches that counts as all. Their number depends a little on the wait lists' order.

The number just before a failure would be too high after an earlier one, which leaves temporary watches behind."""


@dataclass
class Start:
    """What the start of a fleet costs, until it is idle.

    Attributes:
        seconds: The elapsed time of the whole fleet. It depends on what else the machine does, unlike the others.
        instance_cpu_ms: The CPU time of the instances' processes, per instance. It includes imports and declarations.
        server_cpu_ms: The CPU time of all members, per instance.
        requests: The messages that the members received, per instance. They include renewals and requests for watches.
    """

    seconds: float
    instance_cpu_ms: float
    server_cpu_ms: float
    requests: float


@dataclass
class Recovery:
    """What one server failure costs.

    Attributes:
        ready: Seconds until a restarted member has answered a readiness probe, which queues behind the clients.
            After the loss of a majority, the seconds until there is a leader.
        works: Seconds until the fleet works again.
        resumed: Seconds until every instance has also resumed all its watches.
        cpu: The CPU seconds of all members until the views have checked their keys, including the members' start.
        client_cpu: The CPU seconds of the instances' processes in the same period.
        cpu_ms_per_instance: The members' CPU time for each instance.
        handshakes_started: The TLS handshakes that each instance has started, on average.
        handshakes_completed: Those of them that it has completed.
        handshakes_abandoned: Those that it has given up.
        requests: The messages that the members have received from each instance, without lease renewals. Any rise with
            the size of the fleet consists of repeated requests. A rolling restart resets the members' counters, so its
            figure is too low.
        requests_by_method: The same for each method.
        lost: The number of leases lost.
    """

    ready: float
    works: float
    resumed: float
    cpu: float
    client_cpu: float
    cpu_ms_per_instance: float
    handshakes_started: float
    handshakes_completed: float
    handshakes_abandoned: float
    requests: float
    requests_by_method: dict[str, float]
    lost: int = 0


def wait_for_each(names: list[str], is_ready: Callable[[str], bool], problem: str, poll_seconds: float) -> None:
    """Poll until a condition has held for each name. ``problem`` describes one for which it never does."""
    deadline = time.monotonic() + WAIT_SECONDS_MAX
    for name in names:
        while not is_ready(name):
            if time.monotonic() > deadline:
                raise TimeoutError(f"{name} {problem}")
            time.sleep(poll_seconds)


class Scenario(ABC):
    """A fleet of ``size`` instances of the release in ``library``, or of this one, on a running cluster.

    On a secured cluster, the instances log in with a client certificate. Their role has what ``grant-service`` grants.

    Attributes:
        program: The script that runs the instances.
        absent_max: How many instances may lack their keys after a recovery.
        pacing_requests: The requests per instance that the script adds to a start.
    """

    program: Path
    absent_max = 0
    pacing_requests = 0

    def __init__(self, cluster: Cluster, size: int, library: Path | None, ttl: int = TTL_SECONDS) -> None:
        self._cluster = cluster
        self._size = size
        self._ttl = ttl
        self._client = sync.Client.from_env(admin_variables(cluster), timeout=WAIT_SECONDS_MAX)
        login = {}
        if isinstance(cluster, SecuredCluster):
            login = cluster.add_user(USER)
            grant(self._client, USER, self._uses())
        self._fleet = Fleet([str(self.program), cluster.endpoints, str(ttl)], login, size, PROCESSES, library)
        self._polls = 0
        self._watchers_at_start = 0.0
        self._probes = (f"probe{number}" for number in count())

    def close(self) -> None:
        """Kill the instances."""
        self._fleet.close()
        self._client.close()

    def recoveries(self, failure: Failure, runs: int) -> list[Recovery]:
        """Cause a failure several times, and measure each recovery."""
        recoveries = []
        self._wait_until_idle()
        leases = set(self._client.leases())
        for run in range(1, runs + 1):
            recovery = self._recover(failure)
            if run < runs:
                self._wait_until_idle()
            else:
                # Wait for one TTL, because a lease that its client has abandoned may not have expired yet.
                time.sleep(self._ttl)
            remaining = set(self._client.leases())
            recovery.lost = len(leases - remaining)
            leases = remaining
            recoveries.append(recovery)
            print(f"  {recovery}", file=sys.stderr)
        return recoveries

    def _recover(self, failure: Failure) -> Recovery:
        probe = next(self._probes)
        cpu_before = cluster_cpu_seconds(self._cluster)
        client_cpu_before = self._client_cpu_seconds()
        handshakes_before = self._fleet.handshakes()
        requests_before = {member.pid: Counters(member).requests() for member in running(self._cluster)}
        polls_before = self._polls
        began = time.monotonic()
        with failure(self._cluster) as ended_at:
            ready = time.monotonic()
            began = ended_at or began
            # Read before the probe writes. The client retries a read that was sent to the failed member, but not a
            # write.
            self._poll("probe")
            works = self._wait_until_working(probe)
            resumed = self._watchers_at_start * RESUMED_SHARE
            wait_for_each(["the fleet"], lambda _: self._watchers() >= resumed, "lacks watches", POLL_SECONDS)
            resumed_at = time.monotonic()
            # Include the clients' rechecks of their watched keys in the cost. They happen after a random delay.
            time.sleep(RECHECK_SECONDS_MAX)
            cpu = cluster_cpu_seconds(self._cluster) - cpu_before
            handshakes = self._fleet.handshakes()
            started = (handshakes.started - handshakes_before.started) / self._size
            completed = (handshakes.completed - handshakes_before.completed) / self._size
            requests = self._requests_since(requests_before, self._polls - polls_before)
            return Recovery(
                ready=ready - began,
                works=works - began,
                resumed=resumed_at - began,
                cpu=cpu,
                client_cpu=self._client_cpu_seconds() - client_cpu_before,
                cpu_ms_per_instance=1000 * cpu / self._size,
                handshakes_started=started,
                handshakes_completed=completed,
                handshakes_abandoned=started - completed,
                requests=sum(requests.values()),
                requests_by_method=requests,
            )

    def _requests_since(self, before: dict[int, Counter[str]], polls: int) -> dict[str, float]:
        """Return each method's requests per instance, given the members' earlier counts by their process ids."""
        requests: Counter[str] = Counter()
        for member in running(self._cluster):
            requests += Counters(member).requests() - before.get(member.pid, Counter())
        requests -= Counter(Range=polls, LeaseKeepAlive=requests["LeaseKeepAlive"])
        return {method: count / self._size for method, count in requests.most_common()}

    def _client_cpu_seconds(self) -> float:
        return sum(cpu_seconds(process.pid) for process in self._fleet.processes)

    def _wait_until_idle(self) -> None:
        """Wait until the instances that lost their leases have rejoined."""
        self._wait_for_instances(self._size - self.absent_max)
        self._settle()

    def _watchers(self) -> float:
        """Return the number of watchers that are up to date."""
        return sum(Counters(member).synced_watchers for member in running(self._cluster))

    def _settle(self) -> float:
        """Wait until the store no longer changes, and return when it last did."""
        revision, changed_at = 0, time.monotonic()
        while time.monotonic() - changed_at < QUIET_SECONDS:
            current = self._poll("probe").revision
            if current != revision:
                revision, changed_at = current, time.monotonic()
            time.sleep(POLL_SECONDS)
        return changed_at

    def start(self) -> Start:
        """Start the instances, and wait until all are idle."""
        fleet = self._fleet
        self._declare()
        before = self._usage()
        began = time.monotonic()
        fleet.command({0: "start"})
        self._wait_for_instances(fleet.sizes[0])
        first_tenth = self._settle() - began
        began = time.monotonic()
        fleet.command(dict.fromkeys(range(1, PROCESSES), "start"))
        self._wait_for_instances(self._size)
        seconds = first_tenth + self._settle() - began
        server_cpu, received = ((end - begin) / self._size for begin, end in zip(before, self._usage(), strict=True))
        instance_cpu = self._client_cpu_seconds() / self._size
        self._watchers_at_start = self._watchers()
        return Start(seconds, 1000 * instance_cpu, 1000 * server_cpu, received - self.pacing_requests)

    def _usage(self) -> tuple[float, float]:
        """Return the CPU seconds of the members, and the messages that they have received from the instances."""
        counters = [Counters(member) for member in running(self._cluster)]
        return (
            sum(member.cpu for member in counters),
            sum(member.received for member in counters) - self._polls,
        )

    def _poll(self, key: str, *, prefix: bool = False) -> RangeResult:
        """Read a key or count a prefix, with a request that is not charged to the instances."""
        self._polls += 1
        return self._client.range(key, prefix=prefix, limit=1)

    @abstractmethod
    def _uses(self) -> list[RecipeUse]:
        """Return what the instances need permissions for."""

    @abstractmethod
    def _declare(self) -> None:
        """Create the instances without starting them."""

    @abstractmethod
    def _wait_for_instances(self, wanted: int) -> None:
        """Wait until the store has the keys of this many instances."""

    @abstractmethod
    def _wait_until_working(self, probe: str) -> float:
        """Send a probe through the fleet, and return the monotonic time at which the fleet worked."""
