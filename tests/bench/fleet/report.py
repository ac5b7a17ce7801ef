"""The benchmark's figures as a table, and the targets that they miss."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from statistics import median

from tests.bench.fleet.dead_holder import TTL_SECONDS
from tests.bench.fleet.handler_scenario import Costs
from tests.bench.fleet.lost_majority import ELECTION_WAIT_SECONDS_MAX, OUTAGE_SECONDS
from tests.bench.fleet.processes import WAIT_SECONDS_MAX
from tests.bench.fleet.scenario import Recovery, Start

CURRENT = "current"

FAILURE_LABELS = {
    "restart": "`kill -9` of the only member",
    "throttled": "the same, on a third of a core",
    "leader": "`kill -9` of the leader of three",
    "rolling": "rolling restart of three",
    "degraded": "a restart while another of three is gone",
    "outage": f"a network outage of {OUTAGE_SECONDS:.0f} s",
}

LOST_MAJORITY_ROWS = ("degraded", "outage")
"""The failures whose times count from the return of a majority. Their first figure is the time until a leader."""

LEADER_LABEL = "there is a leader"

RECOVERY_LABELS = {
    "ready": ("the restarted members are ready", "{:.1f} s"),
    "works": ("the fleet works", "{:.1f} s"),
    "resumed": ("every watch has resumed", "{:.1f} s"),
    "cpu": ("the server's CPU time", "{:.1f} s"),
    "cpu_ms_per_instance": ("the server's CPU time per instance", "{:.1f} ms"),
    "client_cpu": ("the clients' CPU time", "{:.1f} s"),
    "handshakes_started": ("TLS handshakes started per instance", "{:.2f}"),
    "handshakes_completed": ("TLS handshakes completed per instance", "{:.2f}"),
    "handshakes_abandoned": ("TLS handshakes abandoned per instance", "{:.2f}"),
    "requests": ("requests per instance, without renewals", "{:.1f}"),
}

START_LABELS = {
    "seconds": ("start the whole fleet", "{:.1f} s"),
    "instance_cpu_ms": ("start: the library's CPU time per instance", "{:.1f} ms"),
    "server_cpu_ms": ("start: the server's CPU time per instance", "{:.1f} ms"),
    "requests": ("start: requests per instance", "{:.0f}"),
}

COST_LABELS = {
    "leases": ("leases per instance", "{:.1f}"),
    "messages": ("messages per second from an idle instance", "{:.2f}"),
    "other_messages": ("those that are not renewals", "{:.3f}"),
    "server_core": ("the server's core while idle", "{:.1f} %"),
    "server_mib": ("the server's memory", "{:.0f} MiB"),
    "lost_idle": ("leases lost while idle", "{}"),
    "replace_kb": ("sent by the server to replace one instance", "{:,.0f} kB"),
    "new_tasks": ("after a tenth is killed, new jobs of every task run", "{:.1f} s"),
    "running_task": ("a job that was running runs again", "{:.1f} s"),
    "shards": ("every shard has a new owner", "{:.1f} s"),
    "leader": ("there is a new leader", "{:.1f} s"),
}

LEASES_MAX = 2
MESSAGES_PER_SECOND_MAX = 1
CORE_PERCENT_MAX = {200: 10, 1000: 40}

LOCK_SECONDS_MAX = TTL_SECONDS + 1

ELECTION_SECONDS_MAX = 10

COMPARED_SIZE = 1000


@dataclass
class Results:
    """The figures of one release with one kind and size of fleet. Rows that were not run are empty."""

    release: str
    kind: str
    size: int
    key_exchange: str = ""
    start: Start | None = None
    costs: Costs | None = None
    lock_seconds: float | None = None
    recoveries: dict[str, list[Recovery]] = field(default_factory=dict)
    collapses: list[str] = field(default_factory=list)
    """The failures from which the fleet did not recover."""
    leaderless: list[str] = field(default_factory=list)
    """The failures after which the cluster elected no leader."""

    def median(self, failure: str, figure: str) -> float:
        """Return the median of one figure of a failure's recoveries."""
        return float(median(getattr(recovery, figure) for recovery in self.recoveries[failure]))

    def lost(self, failure: str) -> int:
        """Return the number of leases lost in all runs of a failure."""
        return sum(recovery.lost for recovery in self.recoveries[failure])

    def cells(self) -> dict[str, str]:
        """Return the formatted figures by label."""
        cells = {"the key exchange of TLS": self.key_exchange} if self.key_exchange else {}
        for failure, recoveries in self.recoveries.items():
            cells[f"{FAILURE_LABELS[failure]}: leases lost"] = f"{self.lost(failure)} in {len(recoveries)} runs"
            for figure, (label, form) in RECOVERY_LABELS.items():
                is_election = figure == "ready" and failure in LOST_MAJORITY_ROWS
                row = f"{FAILURE_LABELS[failure]}: {LEADER_LABEL if is_election else label}"
                cells[row] = form.format(self.median(failure, figure))
        for failure in self.leaderless:
            cells[f"{FAILURE_LABELS[failure]}: {LEADER_LABEL}"] = f"not in {ELECTION_WAIT_SECONDS_MAX:.0f} s"
        for failure in self.collapses:
            cells[f"{FAILURE_LABELS[failure]}: {RECOVERY_LABELS['works'][0]}"] = f"not in {WAIT_SECONDS_MAX:.0f} s"
        if self.lock_seconds is not None:
            cells[f"a dead holder's lock with a TTL of {TTL_SECONDS} s is free"] = f"{self.lock_seconds:.1f} s"
        for figures, labels in ((self.start, START_LABELS), (self.costs, COST_LABELS)):
            if figures is not None:
                cells |= {label: form.format(getattr(figures, name)) for name, (label, form) in labels.items()}
        return cells


def table(columns: list[Results]) -> str:
    """Return the figures in Markdown. Times of recoveries are medians."""
    cells = [column.cells() for column in columns]
    heads = " | ".join(f"{column.size:,}, {column.kind}, {column.release}" for column in columns)
    lines = [f"| instances, kind, release | {heads} |", "|---|" + "--:|" * len(columns)]
    for label in dict.fromkeys(label for column in cells for label in column):
        lines.append(f"| {label} | {' | '.join(column.get(label, '') for column in cells)} |")
    return "\n".join(lines)


def missed_targets(columns: list[Results]) -> list[str]:
    """Return a line for each target that the current release misses."""
    return [
        f"{results.size} instances ({results.kind}): {label}: {figure:g}, above {limit:g}"
        for results in columns
        if results.release == CURRENT
        for label, figure, limit in _targets(results, [each for each in columns if each.kind == results.kind])
        if figure > limit
    ]


def _targets(results: Results, columns: list[Results]) -> Iterator[tuple[str, float, float]]:
    """Yield the label, the figure and the limit of each target that was measured."""
    yield "failures without a recovery", len(results.collapses) + len(results.leaderless), 0
    for failure, recoveries in results.recoveries.items():
        if failure in LOST_MAJORITY_ROWS:
            slowest = max(recovery.ready for recovery in recoveries)
            yield f"{FAILURE_LABELS[failure]}: seconds until {LEADER_LABEL}", slowest, ELECTION_SECONDS_MAX
        else:
            yield f"{FAILURE_LABELS[failure]}: leases lost", results.lost(failure), 0
    if results.lock_seconds is not None:
        yield "a dead holder's lock is free", results.lock_seconds, LOCK_SECONDS_MAX
    for earlier in columns:
        if earlier.release != CURRENT and earlier.size == results.size == COMPARED_SIZE:
            for failure in sorted(earlier.recoveries.keys() & results.recoveries.keys()):
                label = f"{FAILURE_LABELS[failure]}: seconds until the fleet works, against {earlier.release}"
                yield label, results.median(failure, "works"), earlier.median(failure, "works")
    if results.costs is not None:
        smallest = min((each for each in columns if each.release == CURRENT), key=lambda each: each.size)
        assert smallest.costs is not None
        limits = {
            "leases": LEASES_MAX,
            "messages": MESSAGES_PER_SECOND_MAX,
            "server_core": CORE_PERCENT_MAX.get(results.size, 100),
            "lost_idle": 0,
            # The traffic for replacing an instance may grow at most linearly with the size of the fleet.
            "replace_kb": smallest.costs.replace_kb * (results.size / smallest.size),
        }
        for name, limit in limits.items():
            yield COST_LABELS[name][0], getattr(results.costs, name), limit
