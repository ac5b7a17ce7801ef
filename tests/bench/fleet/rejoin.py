"""``python -m tests.bench.fleet.rejoin``: the requests with which a fleet recovers from an outage on slow members.

A fleet with handlers starts on members that run at full speed. Then the members are frozen for twice the ``ttl``, so
that every instance loses its lease, and they continue on a small share of a core. The command fails if the fleet does
not recover, or needs too many requests compared with its start. Requests include the creation and cancellation of
watches. Lease renewals are left out, because their number depends only on the elapsed time.
"""

from __future__ import annotations

import argparse
import os
import signal
import sys
import time
from collections import Counter
from contextlib import ExitStack, closing

from recipes import Get
from recipes.errors import ClientError, is_outage
from recipes.jobs.cron.keys import CRON_WORKERS
from recipes.jobs.queue.keys import QUEUES
from recipes.primitives.keys import MEMBERS, partitioner_base
from recipes.pubsub.keys import TopicKeys
from tests.bench.fleet.handler_scenario import HandlerScenario
from tests.bench.fleet.instances import SERVICE, TOPICS
from tests.bench.fleet.scenario import TTL_SECONDS
from tests.bench.fleet.servers import Counters, cpu_clock, running, throttled
from tests.compatibility.released.checkout import LATEST, LATEST_VERSION, checkout
from tests.support.clusters import OURS, ClusterProcesses

RATIO_MAX = 1.5

QUOTA_PER_IDLE_SHARE = 2
"""By default, a member may use this many times the CPU that the idle fleet needs, whatever the machine's speed."""

METHODS = ["Range", "Put", "Txn", "Watch", "LeaseGrant", "LeaseRevoke", "LeaseTimeToLive", "MemberList"]

POLL_SECONDS = 10.0
"""Polls are rare, because they use the members' quota too."""

PREFIXES = [
    QUEUES,
    CRON_WORKERS,
    *(partitioner_base(TopicKeys(topic).partitioner(SERVICE)) + MEMBERS for topic in TOPICS),
]
"""In an idle fleet, these have one key for each handler of each instance."""


class RejoinScenario(HandlerScenario):
    """A fleet that starts, and then goes through one outage."""

    _counts = 0

    def measure(self, share: float | None, seconds_max: float) -> bool:
        """Print the figures, and return whether the target is met."""
        self._declare()
        before = self._requests()
        self._fleet.command(dict.fromkeys(range(len(self._fleet.processes)), "start"))
        self._wait_until_idle()
        started = self._requests()
        start = started - before - Counter(Range=self.pacing_requests * self._size)
        print(f"  start: {self._describe(start)}", flush=True)
        idle_share = self._idle_share()
        share = share or QUOTA_PER_IDLE_SHARE * idle_share
        print(f"  the idle fleet needs {idle_share:.1%} of a core on a member, which now gets {share:.1%}", flush=True)
        joined, seconds = self._go_through_outage(share, seconds_max)
        rejoin = self._requests() - started
        ratio = rejoin.total() / start.total()
        print(f"  rejoin: {self._describe(rejoin)}")
        print(f"  {joined:.0%} had rejoined after {seconds:.0f} s, with {ratio:.2f} times the requests of the start")
        return joined == 1 and ratio <= RATIO_MAX

    def _requests(self) -> Counter[str]:
        """Return what the members have received from the instances, by method."""
        members = [Counters(member) for member in running(self._cluster)]
        received = Counter({name: int(sum(one.received_by(name) for one in members)) for name in METHODS})
        received["other"] = int(sum(one.received - one.renewals for one in members)) - received.total()
        return received - Counter(Range=self._polls, Txn=self._counts)

    def _describe(self, requests: Counter[str]) -> str:
        methods = ", ".join(f"{count / self._size:.0f} {name}" for name, count in requests.most_common())
        return f"{requests.total() / self._size:.0f} requests per instance ({methods})"

    def _idle_share(self) -> float:
        """Return the CPU share that the idle fleet takes from a member's quota, for renewals, pings and heartbeats."""
        clocks = [cpu_clock(member.pid) for member in running(self._cluster)]
        before = [time.clock_gettime(clock) for clock in clocks]
        time.sleep(TTL_SECONDS)
        return max(time.clock_gettime(clock) - used for clock, used in zip(clocks, before, strict=True)) / TTL_SECONDS

    def _go_through_outage(self, share: float, seconds_max: float) -> tuple[float, float]:
        """Return the share of the handlers that have rejoined, and the seconds until the store last changed."""
        wanted, frozen_at = self._count_handlers(0)
        members = running(self._cluster)
        for member in members:
            os.kill(member.pid, signal.SIGSTOP)
        time.sleep(2 * TTL_SECONDS)
        began = changed_at = time.monotonic()
        joined, revision = 0, frozen_at
        with ExitStack() as throttles:
            for member in members:
                throttles.enter_context(throttled(member, share, seconds_max))
            while time.monotonic() + POLL_SECONDS < began + seconds_max:
                time.sleep(POLL_SECONDS)
                try:
                    joined, current = self._count_handlers(frozen_at)
                except ClientError as error:
                    if not is_outage(error):
                        raise
                    continue
                print(f"    {time.monotonic() - began:.0f} s: {joined / wanted:.0%}", file=sys.stderr)
                if current != revision:
                    revision, changed_at = current, time.monotonic()
                elif joined == wanted:
                    break
        return joined / wanted, changed_at - began

    def _count_handlers(self, since: int) -> tuple[int, int]:
        """Return the number of the handlers' keys that were written after a revision, and the store's revision."""
        self._counts += 1
        reads = [Get(prefix, prefix=True, keys_only=True, min_mod_revision=since + 1) for prefix in PREFIXES]
        found = self._client.txn(then=reads, timeout=POLL_SECONDS)
        return sum(len(found.range(number)) for number in range(len(reads))), found.revision


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("--size", type=int, default=40, help="the number of instances")
    parser.add_argument("--members", type=int, nargs="+", default=[1, 3], help="the cluster sizes")
    parser.add_argument("--share", type=float, help="each member's share of a core, instead of twice its idle load")
    parser.add_argument("--seconds", type=float, default=600, help="how long the recovery may take")
    parser.add_argument("--released", action="store_true", help=f"run the instances on release {LATEST_VERSION}")
    arguments = parser.parse_args()
    library = checkout(LATEST) if arguments.released else None
    results = []
    for members in arguments.members:
        print(f"{arguments.size} instances on a cluster of {members}", flush=True)
        with (
            ClusterProcesses(OURS, members) as cluster,
            closing(RejoinScenario(cluster, arguments.size, library)) as scenario,
        ):
            results.append(scenario.measure(arguments.share, arguments.seconds))
    return int(not all(results))


if __name__ == "__main__":
    sys.exit(main())
