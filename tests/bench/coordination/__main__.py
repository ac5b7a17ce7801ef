"""``python -m tests.bench.coordination``, ``make bench NAME=coordination``: the five recipes beside their peers."""

from __future__ import annotations

import argparse
import json
import signal
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from tests.bench import report
from tests.bench.coordination import servers
from tests.bench.coordination.meter import measure
from tests.bench.coordination.relay import RelayProcess, probe
from tests.bench.coordination.tables import cores, tables
from tests.bench.peers.options import parse_options
from tests.support.processes import ServerProcess
from tests.tools.bench_pages import pages

if TYPE_CHECKING:
    from tests.bench.coordination.rows import Row

JVM_WARM_UP_SECONDS = 8
"""ZooKeeper works for this long before it is measured, so that its code is compiled."""


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.coordination", description="recipes beside peers")
    parser.add_argument("--seconds", type=float, default=1.0, help="the duration of one run")
    parser.add_argument("--backlog", type=int, default=100_000, help="messages in the large topic")
    parser.add_argument("--minutes", type=float, default=60, help="begin no round that would end after this time")
    return parser


def _prepare(rows: list[Row], running: dict[str, ServerProcess], seconds: float) -> None:
    """Fill the topics, and warm up the JVM."""
    from tests.bench.coordination import coordinators, loads
    from tests.bench.coordination.rows import PUBLISHERS

    topics = {
        (row.backlog, row.keys if one.client.has_ordering_keys else 0, one.server)
        for row in rows
        if row.backlog
        for one in row.entrants
    }
    for backlog, keys, server in sorted(topics):
        for entrant in (one for one in PUBLISHERS if one.server == server):
            print(f"publishing {backlog:,} messages to {entrant.server}", file=sys.stderr)
            measure(partial(loads.fill, entrant.client, backlog=backlog, keys=keys), running[entrant.server], seconds)
    if zookeeper := running.get("ZooKeeper"):
        measure(partial(loads.lock, coordinators.Kazoo, threads=4, locks=2), zookeeper, JVM_WARM_UP_SECONDS)


def _add_round(
    run: dict[str, Any], rows: list[Row], running: dict[str, ServerProcess], relays: dict[str, RelayProcess]
) -> None:
    if relays:
        run["probes"].append(probe())
    for row in rows:
        seconds = row.seconds or run["seconds"]
        empty = {"is_latency": row.is_latency, "is_delayed": row.is_delayed, "results": {}}
        results = run["coordination"].setdefault(row.name, empty)["results"]
        for entrant in reversed(row.entrants) if run["rounds"] % 2 else row.entrants:
            print(f"{row.name:52} {entrant.product:18} {entrant.variant:4}", end=" ", file=sys.stderr, flush=True)
            relay = relays[entrant.server] if row.is_delayed else None
            result = measure(partial(row.load, entrant.client), running[entrant.server], seconds, relay)
            results.setdefault(entrant.product, {}).setdefault(entrant.variant, []).append(result)
            print(f"{result.rate:9,.0f}/s, {cores(result)} cores", file=sys.stderr)
    run["rounds"] += 1


def main(arguments: Sequence[str] | None = None) -> int:
    """Measure and print the tables."""
    parser = _parser()
    options = parse_options(parser, arguments, rounds=3, json="bench-coordination.json", merges=True)
    deadline = time.monotonic() + 60 * options.minutes
    if missing := servers.missing():
        print("The comparison of the five recipes is left out.", *missing, sep="\n  ", file=sys.stderr)
        return int(options.write)
    # This import comes after the check, because it loads the libraries of the compared products.
    from tests.bench.coordination.rows import rows

    known = rows(options.backlog)
    chosen = [row for row in known if any(words.lower() in row.name for words in options.only or [""])]
    if not chosen:
        parser.error("--only matches none of the rows:\n" + "\n".join(row.name for row in known))
    with ExitStack() as stack:
        home = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-", dir=options.dir.resolve())))
        facts = report.machine_facts(home) | {"others": servers.versions()}
        run = {"environment": facts, "rounds": 0, "seconds": options.seconds, "probes": [], "coordination": {}}
        if chosen != known:
            run["scope"] = " and ".join(f'"{row.name}"' for row in chosen)
        running = {
            name: stack.enter_context(servers.SERVERS[name](data_dir=tempfile.mkdtemp(dir=home)))
            for name in {entrant.server for row in chosen for entrant in row.entrants}
        }
        relays = {
            name: stack.enter_context(RelayProcess(running[name].port))
            for name in {entrant.server for row in chosen if row.is_delayed for entrant in row.entrants}
        }
        _prepare(chosen, running, options.seconds)
        for _ in range(options.rounds):
            began = time.monotonic()
            _add_round(run, chosen, running, relays)
            # Save after every round, so that an interrupted run keeps its completed rounds.
            options.json.write_text(json.dumps(run, indent=1))
            if time.monotonic() - began > deadline - time.monotonic():
                break
    print(*tables(run).values(), sep="\n\n")
    return pages.main([str(options.json)]) if options.write else 0


if __name__ == "__main__":
    # Turn SIGTERM into a normal exit, so that the cleanup code stops the child processes.
    signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(128 + number))
    sys.exit(main())
