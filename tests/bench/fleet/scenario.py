"""The life of one fleet: start, survive server failures, idle, replace instances, and kill a tenth."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from itertools import count
from pathlib import Path

from recipes import RangeResult, sync
from recipes.jobs.queue.keys import IDLE_CONSUMERS, queue_base
from recipes.primitives.keys import PARTITION_CLAIMS, partitioner_base
from recipes.pubsub.keys import TopicKeys
from recipes.pubsub.topic import SHARDS
from tests.bench.fleet.instances import BROADCASTS, JOIN_ROUND_TRIPS, LEAP_DAY, SERVICE, TASKS, TOPICS
from tests.bench.fleet.processes import WAIT_SECONDS_MAX, Fleet
from tests.bench.fleet.servers import Counters, Failure, cluster_cpu_seconds, running
from tests.bench.memory import resident_bytes
from tests.bench.versions import cpu_seconds
from tests.support.clusters import ClusterProcesses

PROCESSES = 4
REPLACEMENTS = 3

QUIET_SECONDS = 3.0
"""The fleet has settled when the store has not changed for this long."""

POLL_SECONDS = 0.25

TTL_SECONDS = 10
"""The TTL of an instance's lease: the default."""

RESUMED_SHARE = 0.99
"""The share of the new fleet's watches that counts as all. Their number depends a little on the wait lists' order.

The number just before a failure would be too high after an earlier one, which leaves temporary watches behind."""

EVICTED_MAX = 10
"""How many consumers a wait list may lack after a recovery. A first consumer that resumes late is evicted. It keeps
watching its queue, and rejoins the list only at the next job."""

MESSAGE_KEYS = 40
"""Keys for each topic in a probe, enough to reach every shard."""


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
class Costs:
    """What a fleet costs without a server failure. Times are in seconds."""

    leases: float = 0
    messages: float = 0
    other_messages: float = 0
    server_core: float = 0
    server_mib: float = 0
    lost_idle: int = 0
    replace_kb: float = 0
    new_tasks: float = 0
    running_task: float = 0
    shards: float = 0
    leader: float = 0


@dataclass
class Recovery:
    """What one server failure costs.

    Attributes:
        works: Seconds until every task and shard works.
        resumed: Seconds until every instance has also resumed all its watches.
        cpu: The CPU seconds of all members until then, including their start.
        lost: The number of leases lost.
    """

    works: float
    resumed: float
    cpu: float
    lost: int = 0


def wait_for_each(names: list[str], is_ready: Callable[[str], bool], problem: str, poll_seconds: float) -> None:
    """Poll until a condition has held for each name. ``problem`` describes one for which it never does."""
    deadline = time.monotonic() + WAIT_SECONDS_MAX
    for name in names:
        while not is_ready(name):
            if time.monotonic() > deadline:
                raise TimeoutError(f"{name} {problem}")
            time.sleep(poll_seconds)


class Scenario:
    """A fleet of ``size`` instances of the release in ``library``, or of this one, on a running cluster."""

    def __init__(self, cluster: ClusterProcesses, size: int, library: Path | None) -> None:
        self._cluster = cluster
        self._node = cluster["m1"]
        self._size = size
        self._client = sync.Client(cluster.endpoints, timeout=WAIT_SECONDS_MAX)
        self._fleet = Fleet(cluster.endpoints, size, PROCESSES, library)
        self._costs = Costs()
        self._renewal_bytes = 0.0
        self._polls = 0
        self._watchers_at_start = 0.0
        self._probes = (f"probe{number}" for number in count())

    def close(self) -> None:
        """Kill the instances."""
        self._fleet.close()
        self._client.close()

    def costs(self, idle_seconds: float) -> Costs:
        """Measure the idle fleet on one member, replace instances, and kill a tenth, which stays dead."""
        self._wait_until_idle()
        self._idle(idle_seconds)
        self._replace()
        self._kill_a_tenth()
        return self._costs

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
                time.sleep(TTL_SECONDS)  # a lease that was given up may not have expired yet
            remaining = set(self._client.leases())
            recovery.lost = len(leases - remaining)
            leases = remaining
            recoveries.append(recovery)
            print(f"  {recovery}", file=sys.stderr)
        return recoveries

    def _recover(self, failure: Failure) -> Recovery:
        probe = next(self._probes)
        cpu_before = cluster_cpu_seconds(self._cluster)
        began = time.monotonic()
        with failure(self._cluster):
            works = self._fleet.wait_for(self._enqueue(probe) + self._publish(probe))
            sync.Topic(self._client, BROADCASTS).publish(probe)
            self._fleet.wait_for([f"broadcast {probe}"] * self._size)
            resumed = self._watchers_at_start * RESUMED_SHARE
            wait_for_each(["the fleet"], lambda _: self._watchers() >= resumed, "lacks watches", POLL_SECONDS)
            return Recovery(works - began, time.monotonic() - began, cluster_cpu_seconds(self._cluster) - cpu_before)

    def _wait_until_idle(self) -> None:
        """Wait until the instances that lost their leases have rejoined."""
        self._wait_for_consumers(self._size - EVICTED_MAX)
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

    def _store_schedules(self) -> None:
        """Store as many schedules as there are instances, spread over the tasks."""
        service = sync.Service(SERVICE, endpoints=self._cluster.endpoints, workers=False)
        tasks = [service.task(name=name)(lambda probe: None) for name in TASKS]
        for number in range(self._size):
            tasks[number % len(tasks)].schedule(f"user-{number}", LEAP_DAY, args=("schedule",))

    def start(self) -> Start:
        """Start the instances, and wait until all are idle."""
        fleet = self._fleet
        self._store_schedules()
        fleet.command({number: f"declare {size}" for number, size in enumerate(fleet.sizes)})
        before = self._usage()
        began = time.monotonic()
        fleet.command({0: "start"})
        self._wait_for_consumers(fleet.sizes[0])
        first_tenth = self._settle() - began
        began = time.monotonic()
        fleet.command(dict.fromkeys(range(1, PROCESSES), "start"))
        self._wait_for_consumers(self._size)
        seconds = first_tenth + self._settle() - began
        server_cpu, received = ((end - begin) / self._size for begin, end in zip(before, self._usage(), strict=True))
        instance_cpu = sum(cpu_seconds(process.pid) for process in fleet.processes) / self._size
        self._watchers_at_start = self._watchers()
        return Start(seconds, 1000 * instance_cpu, 1000 * server_cpu, received - JOIN_ROUND_TRIPS)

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

    def _wait_for_consumers(self, wanted: int) -> None:
        """Wait until each task has this many idle consumers. A busy process may write nothing for a while."""

        def has_consumers(task: str) -> bool:
            return self._poll(queue_base(task) + IDLE_CONSUMERS, prefix=True).count >= wanted

        wait_for_each(TASKS, has_consumers, f"has fewer than {wanted} consumers", POLL_SECONDS)

    def _idle(self, idle_seconds: float) -> None:
        costs = self._costs
        leases = set(self._client.leases())
        before = Counters(self._node)
        time.sleep(idle_seconds)
        after = Counters(self._node)
        seconds = after.at - before.at
        renewals = after.renewals - before.renewals
        costs.leases = len(leases) / self._size
        costs.messages = (after.received - before.received) / seconds / self._size
        costs.other_messages = costs.messages - renewals / seconds / self._size
        costs.server_core = 100 * (after.cpu - before.cpu) / seconds
        costs.server_mib = resident_bytes(self._node.pid) / 2**20
        costs.lost_idle = len(leases - set(self._client.leases()))
        self._renewal_bytes = (after.sent_bytes - before.sent_bytes) / max(1, renewals)

    def _replace(self) -> None:
        """Stop instances and start others. The idle traffic of that time is subtracted, in proportion to renewals."""
        before = Counters(self._node)
        for _ in range(REPLACEMENTS):
            self._fleet.command({1: "replace"})
            self._settle()
        after = Counters(self._node)
        idle_bytes = (after.renewals - before.renewals) * self._renewal_bytes
        self._costs.replace_kb = (after.sent_bytes - before.sent_bytes - idle_bytes) / REPLACEMENTS / 1000

    def _kill_a_tenth(self) -> None:
        fleet, costs = self._fleet, self._costs
        held = self._occupy_a_doomed_worker()
        fleet.forget()
        began = time.monotonic()
        fleet.processes[0].kill()
        tasks, messages = self._enqueue("kill"), self._publish("kill")
        costs.shards = self._wait_for_shard_owners() - began
        costs.new_tasks = fleet.wait_for(tasks) - began
        costs.running_task = fleet.wait_for([f"task {held}"]) - began
        # Not timed: a shard's first message after a crash runs alone in its process, which hundreds share here.
        fleet.wait_for(messages)
        costs.leader = fleet.wait_for(["leader"]) - began

    def _wait_for_shard_owners(self) -> float:
        """Wait until a surviving process has claimed every shard, and return the time."""
        dead = f":{self._fleet.processes[0].pid}-".encode()

        def has_owners(topic: str) -> bool:
            claims = partitioner_base(TopicKeys(topic).partitioner(SERVICE)) + PARTITION_CLAIMS
            return sum(dead not in claim.value for claim in self._client.range(claims, prefix=True)) >= SHARDS

        wait_for_each(TOPICS, has_owners, "has shards without an owner", POLL_SECONDS / 5)
        return time.monotonic()

    def _occupy_a_doomed_worker(self) -> str:
        """Enqueue calls until the first process gets one, which it never finishes; return that call's name.

        The others hold their calls meanwhile. One that finished could take the next call too, ahead of the wait list.
        """
        queue = sync.Queue(self._client, TASKS[0])
        for number in range(self._size):
            probe = f"running-{number}"
            queue.put({"probe": probe, "hold": True})
            self._fleet.wait_for([f"claimed {probe}"])
            if self._fleet.last_sender == 0:
                self._fleet.command(dict.fromkeys(range(1, PROCESSES), "release"))
                return probe
        raise RuntimeError("the first process never claimed a call")

    def _enqueue(self, phase: str) -> list[str]:
        """Enqueue a call of each task, and return the events that they cause."""
        for name in TASKS:
            sync.Queue(self._client, name).put({"probe": f"{phase}-{name}"})
        return [f"task {phase}-{name}" for name in TASKS]

    def _publish(self, phase: str) -> list[str]:
        """Publish to all shards of each topic, and return the events that the messages cause."""
        events = []
        for name in TOPICS:
            topic = sync.Topic(self._client, name)
            for key in range(MESSAGE_KEYS):
                topic.publish(f"{phase}-{name}-{key}", key=str(key))
                events.append(f"message {phase}-{name}-{key}")
        return events
