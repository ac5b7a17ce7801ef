"""``python -m tests.bench.fleet``: prints a table with a column for each size, and fails if a target is missed."""

from __future__ import annotations

import argparse
import sys

from tests.bench.fleet.scenario import Figures, Scenario
from tests.released.checkout import checkout, server
from tests.support.processes import NodeProcess

ROWS = {
    "leases": ("leases per instance", "{:.1f}"),
    "messages": ("messages per second from an idle instance", "{:.2f}"),
    "other_messages": ("those that are not renewals", "{:.3f}"),
    "server_core": ("the server's core while idle", "{:.1f} %"),
    "server_mib": ("the server's memory", "{:.0f} MiB"),
    "lost_idle": ("leases lost while idle", "{}"),
    "replace_kb": ("sent by the server to replace one instance", "{:,.0f} kB"),
    "start": ("start the whole fleet", "{:.1f} s"),
    "restart": ("after `kill -9` of the server, every task and shard works", "{:.1f} s"),
    "lost_restart": ("leases lost in that restart", "{}"),
    "new_tasks": ("after a tenth is killed, new calls of every task run", "{:.1f} s"),
    "running_task": ("a call that was running runs again", "{:.1f} s"),
    "shards": ("every shard has a new owner", "{:.1f} s"),
    "leader": ("there is a new leader", "{:.1f} s"),
}

LEASES_MAX = 2
MESSAGES_PER_SECOND_MAX = 1
CORE_PERCENT_MAX = {200: 10, 1000: 40}


class ReleasedNode(NodeProcess):
    """The server of an earlier release."""

    commit = ""

    def command(self) -> list[str]:
        program = super().command()
        return [*server(self.commit), *program[program.index("kvserver") + 1 :]]


def missed_targets(results: dict[int, Figures]) -> list[str]:
    """Return a line for each target that the figures miss."""
    missed = []
    smallest = min(results)
    for size, figures in results.items():
        limits = {
            "leases": LEASES_MAX,
            "messages": MESSAGES_PER_SECOND_MAX,
            "server_core": CORE_PERCENT_MAX.get(size, 100),
            "lost_idle": 0,
            "replace_kb": results[smallest].replace_kb * (size / smallest),  # linear at worst
        }
        for name, limit in limits.items():
            if getattr(figures, name) > limit:
                missed.append(f"{size} instances: {ROWS[name][0]}: {getattr(figures, name):g}, above {limit:g}")
    return missed


def table(results: dict[int, Figures]) -> str:
    """Return the figures in Markdown."""
    lines = ["| instances | " + " | ".join(f"{size:,}" for size in results) + " |", "|---|" + "--:|" * len(results)]
    for name, (label, form) in ROWS.items():
        cells = " | ".join(form.format(getattr(figures, name)) for figures in results.values())
        lines.append(f"| {label} | {cells} |")
    return "\n".join(lines)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--sizes", type=int, nargs="+", default=[200, 1000], help="the numbers of instances")
    parser.add_argument("--idle-seconds", type=float, default=30, help="how long the idle fleet is measured")
    parser.add_argument("--release", metavar="COMMIT", help="run the server and the library of an earlier release")
    arguments = parser.parse_args()
    library = checkout(arguments.release) if arguments.release else None
    ReleasedNode.commit = arguments.release
    results = {}
    for size in arguments.sizes:
        with (ReleasedNode if arguments.release else NodeProcess)() as node:
            results[size] = Scenario(node, size, arguments.idle_seconds, library).run()
    print(table(results))
    missed = missed_targets(results)
    for line in missed:
        print(line, file=sys.stderr)
    return bool(missed)


if __name__ == "__main__":
    sys.exit(main())
