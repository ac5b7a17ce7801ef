"""The life of one fleet: start, idle, replace instances, restart the server, and kill a tenth."""

from __future__ import annotations

import sys
import time
import urllib.request
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

from recipes import sync
from recipes.jobs.queue.keys import IDLE_CONSUMERS, queue_base
from recipes.primitives.keys import PARTITION_CLAIMS, partitioner_base
from recipes.pubsub.keys import TopicKeys
from recipes.pubsub.topic import SHARDS
from tests.bench.fleet.instances import BROADCASTS, LEAP_DAY, SERVICE, TASKS, TOPICS
from tests.bench.fleet.processes import WAIT_SECONDS_MAX, Fleet
from tests.bench.memory import resident_bytes
from tests.bench.versions import cpu_seconds
from tests.support.processes import NodeProcess

PROCESSES = 4
REPLACEMENTS = 3

QUIET_SECONDS = 3.0
"""The fleet has settled when the store has not changed for this long."""

POLL_SECONDS = 0.25

MESSAGE_KEYS = 40
"""Keys for each topic in a probe, enough to reach every shard."""


@dataclass
class Figures:
    """What one run measures. Times are in seconds."""

    start: float = 0
    leases: float = 0
    messages: float = 0
    other_messages: float = 0
    server_core: float = 0
    server_mib: float = 0
    lost_idle: int = 0
    replace_kb: float = 0
    restart: float = 0
    lost_restart: int = 0
    new_tasks: float = 0
    running_task: float = 0
    shards: float = 0
    leader: float = 0


class Counters:
    """One reading of the server's metrics."""

    def __init__(self, node: NodeProcess) -> None:
        with urllib.request.urlopen(f"{node.client_url}/metrics", timeout=WAIT_SECONDS_MAX) as response:
            self._lines = response.read().decode().splitlines()
        self.at = time.monotonic()
        self.cpu = cpu_seconds(node.pid)
        self.received = self._total("grpc_server_msg_received_total")
        self.renewals = self._total("grpc_server_msg_received_total", "LeaseKeepAlive")
        self.sent_bytes = self._total("etcd_network_client_grpc_sent_bytes_total")

    def _total(self, name: str, label: str = "") -> float:
        return sum(float(line.split()[-1]) for line in self._lines if line.startswith(name) and label in line)


def wait_for_each(names: list[str], is_ready: Callable[[str], bool], problem: str, poll_seconds: float) -> None:
    """Poll until a condition has held for each name. ``problem`` describes one for which it never does."""
    deadline = time.monotonic() + WAIT_SECONDS_MAX
    for name in names:
        while not is_ready(name):
            if time.monotonic() > deadline:
                raise TimeoutError(f"{name} {problem}")
            time.sleep(poll_seconds)


class Scenario:
    """Runs a fleet of ``size`` instances of the release in ``library``, or of this one, on a running server."""

    def __init__(self, node: NodeProcess, size: int, idle_seconds: float, library: Path | None = None) -> None:
        self._node = node
        self._size = size
        self._idle_seconds = idle_seconds
        self._client = sync.Client(node.endpoint, timeout=WAIT_SECONDS_MAX)
        self._fleet = Fleet(node.endpoint, size, PROCESSES, library)
        self._has_newer_features = library is None
        self._figures = Figures()
        self._renewal_bytes = 0.0

    def run(self) -> Figures:
        """Go through all phases."""
        with self._client, closing(self._fleet):
            for phase in (self._start, self._idle, self._replace, self._restart_server, self._kill_a_tenth):
                print(f"{self._size} instances: {phase.__name__.replace('_', ' ').strip()}", file=sys.stderr)
                phase()
        return self._figures

    def _settle(self) -> float:
        """Wait until the store no longer changes, and return when it last did."""
        revision, changed_at = 0, time.monotonic()
        while time.monotonic() - changed_at < QUIET_SECONDS:
            current = self._client.range("probe").revision
            if current != revision:
                revision, changed_at = current, time.monotonic()
            time.sleep(POLL_SECONDS)
        return changed_at

    def _store_schedules(self) -> None:
        """Store as many schedules as there are instances, spread over the tasks."""
        service = sync.Service(SERVICE, endpoints=self._node.endpoint, workers=False)
        tasks = [service.task(name=name)(lambda probe: None) for name in TASKS]
        for number in range(self._size):
            tasks[number % len(tasks)].schedule(f"user-{number}", LEAP_DAY, args=("schedule",))

    def _start(self) -> None:
        fleet = self._fleet
        if self._has_newer_features:
            self._store_schedules()
        fleet.command({number: f"declare {size}" for number, size in enumerate(fleet.sizes)})
        began = time.monotonic()
        fleet.command({0: "start"})
        self._wait_for_consumers(fleet.sizes[0])
        first_tenth = self._settle() - began
        began = time.monotonic()
        fleet.command(dict.fromkeys(range(1, PROCESSES), "start"))
        self._wait_for_consumers(self._size)
        self._figures.start = first_tenth + self._settle() - began

    def _wait_for_consumers(self, count: int) -> None:
        """Wait until each task has this many idle consumers. A busy process may write nothing for a while."""

        def has_consumers(task: str) -> bool:
            return self._client.range(queue_base(task) + IDLE_CONSUMERS, prefix=True, limit=1).count >= count

        wait_for_each(TASKS, has_consumers, f"has fewer than {count} consumers", POLL_SECONDS)

    def _idle(self) -> None:
        figures = self._figures
        leases = set(self._client.leases())
        before = Counters(self._node)
        time.sleep(self._idle_seconds)
        after = Counters(self._node)
        seconds = after.at - before.at
        renewals = after.renewals - before.renewals
        figures.leases = len(leases) / self._size
        figures.messages = (after.received - before.received) / seconds / self._size
        figures.other_messages = figures.messages - renewals / seconds / self._size
        figures.server_core = 100 * (after.cpu - before.cpu) / seconds
        figures.server_mib = resident_bytes(self._node.pid) / 2**20
        figures.lost_idle = len(leases - set(self._client.leases()))
        self._renewal_bytes = (after.sent_bytes - before.sent_bytes) / max(1, renewals)

    def _replace(self) -> None:
        """Stop instances and start others. The idle traffic of that time is subtracted, in proportion to renewals."""
        before = Counters(self._node)
        for _ in range(REPLACEMENTS):
            self._fleet.command({1: "replace"})
            self._settle()
        after = Counters(self._node)
        idle_bytes = (after.renewals - before.renewals) * self._renewal_bytes
        self._figures.replace_kb = (after.sent_bytes - before.sent_bytes - idle_bytes) / REPLACEMENTS / 1000

    def _restart_server(self) -> None:
        leases = set(self._client.leases())
        self._node.kill()
        began = time.monotonic()
        self._node.start()
        events = self._enqueue("restart") + self._publish("restart")
        self._figures.restart = self._fleet.wait_for(events) - began
        if self._has_newer_features:
            sync.Topic(self._client, BROADCASTS).publish("restart")
            self._fleet.wait_for(["broadcast restart"] * self._size)
        time.sleep(self._idle_seconds)  # long enough for a lease that is not renewed to expire
        self._settle()
        self._figures.lost_restart = len(leases - set(self._client.leases()))

    def _kill_a_tenth(self) -> None:
        fleet, figures = self._fleet, self._figures
        held = self._occupy_a_doomed_worker()
        fleet.forget()
        began = time.monotonic()
        fleet.processes[0].kill()
        tasks, messages = self._enqueue("kill"), self._publish("kill")
        figures.shards = self._wait_for_shard_owners() - began
        figures.new_tasks = fleet.wait_for(tasks) - began
        figures.running_task = fleet.wait_for([f"task {held}"]) - began
        # Not timed: a shard's first message after a crash runs alone in its process, which hundreds share here.
        fleet.wait_for(messages)
        figures.leader = fleet.wait_for(["leader"]) - began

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
