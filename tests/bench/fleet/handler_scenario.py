"""A fleet whose instances run tasks, cron jobs and subscriptions: its idle costs, replacements and crashes."""

from __future__ import annotations

import asyncio
import os
import time
from dataclasses import dataclass
from pathlib import Path
from unittest.mock import patch

from recipes import sync
from recipes.jobs.queue.keys import IDLE_CONSUMERS, queue_base
from recipes.primitives.keys import PARTITION_CLAIMS, partitioner_base
from recipes.pubsub.keys import TopicKeys
from recipes.pubsub.topic import SHARDS
from recipes.service.internals import recipe_uses
from recipes.service.recipe_use import RecipeUse
from tests.bench.fleet.instances import BROADCASTS, JOIN_ROUND_TRIPS, LEAP_DAY, SERVICE, TASKS, TOPICS, declare
from tests.bench.fleet.scenario import POLL_SECONDS, PROCESSES, TTL_SECONDS, Scenario, wait_for_each
from tests.bench.fleet.servers import Cluster, Counters, admin_variables
from tests.bench.memory import resident_bytes

REPLACEMENTS = 3

EVICTED_MAX = 10
"""How many consumers a wait list may lack after a recovery. A first consumer that resumes late is evicted. It keeps
watching its queue, and rejoins the list only at the next job."""

MESSAGE_KEYS = 40
"""Keys for each topic in a probe, enough to reach every shard."""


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


class HandlerScenario(Scenario):
    """All instances belong to one service."""

    program = Path(__file__).with_name("instances.py")
    absent_max = EVICTED_MAX
    pacing_requests = JOIN_ROUND_TRIPS

    def __init__(self, cluster: Cluster, size: int, library: Path | None, ttl: int = TTL_SECONDS) -> None:
        super().__init__(cluster, size, library, ttl)
        self._node = cluster["m1"]
        self._costs = Costs()
        self._renewal_bytes = 0.0

    def costs(self, idle_seconds: float) -> Costs:
        """Measure the idle fleet on one member, replace instances, and kill a tenth, which stays dead."""
        self._wait_until_idle()
        self._idle(idle_seconds)
        self._replace()
        self._kill_a_tenth()
        return self._costs

    def _uses(self) -> list[RecipeUse]:
        instance = declare(self._cluster.endpoints, self._ttl, asyncio.Event())
        return [*recipe_uses(instance), RecipeUse("read", "probe")]

    def _declare(self) -> None:
        """Store as many schedules as there are instances, spread over the tasks, and declare the instances."""
        service = sync.Service(SERVICE, endpoints=self._cluster.endpoints, workers=False)
        tasks = [service.task(name=name)(lambda probe: None) for name in TASKS]
        with patch.dict(os.environ, admin_variables(self._cluster)):
            for number in range(self._size):
                tasks[number % len(tasks)].schedule(f"user-{number}", LEAP_DAY, args=("schedule",))
        self._fleet.command({number: f"declare {size}" for number, size in enumerate(self._fleet.sizes)})

    def _wait_until_working(self, probe: str) -> float:
        """Return when every task and shard worked, once every instance has also received a broadcast."""
        works = self._fleet.wait_for(self._enqueue(probe) + self._publish(probe))
        sync.Topic(self._client, BROADCASTS).publish(probe)
        self._fleet.wait_for([f"broadcast {probe}"] * self._size)
        return works

    def _wait_for_instances(self, wanted: int) -> None:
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
        # This wait is not timed. After a crash, a shard's first message is handled alone in its process, and here
        # hundreds of instances share one process.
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
