"""``python -m tests.bench.outbox``, ``make bench NAME=outbox``: the outbox on PostgreSQL."""

from __future__ import annotations

import argparse
import json
import signal
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from importlib.metadata import version
from pathlib import Path
from typing import Any

from tests.bench import redis_server, report
from tests.bench.coordination import servers
from tests.bench.outbox import measurements
from tests.bench.outbox.entrants import DEFAULT_PEER, ENTRANTS, RELAYS
from tests.bench.outbox.tables import TABLES, tables
from tests.bench.peers.options import parse_options
from tests.support.databases import PostgreSQL
from tests.tools.bench_pages import pages

LIBRARIES = ("SQLAlchemy", "psycopg", "asyncpg", "faststream-outbox")


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.outbox", description="the outbox on PostgreSQL")
    parser.add_argument("--seconds", type=float, default=3.0, help="the duration of one run of the drain")
    parser.add_argument("--idle-seconds", type=float, default=60.0, help="how long idle queries are counted")
    parser.add_argument("--rows", type=int, default=1_000_000, help="rows in the large backlog")
    return parser


def _missing() -> list[str]:
    found = redis_server.missing_libraries("faststream_outbox", "nats") + servers.missing_nats()
    if PostgreSQL.program() is None:
        found.append(f"PostgreSQL is not installed: apt-get install {PostgreSQL.PACKAGE}")
    return found


def _versions() -> str:
    postgresql = subprocess.check_output([PostgreSQL.program(), "--version"], text=True).split()[2]
    libraries = (f"`{name}` {version(name)}" for name in LIBRARIES)
    return ", ".join([f"PostgreSQL {postgresql}", f"NATS {servers.nats_version()}", *libraries])


def _measure(name: str, database: PostgreSQL, options: argparse.Namespace) -> Any:
    if name == "latency":
        return {relay.name: measurements.latency(relay, database) for relay in RELAYS}
    if name == "idle":
        return measurements.idle_queries([*RELAYS, DEFAULT_PEER], options.idle_seconds)
    if name == "backlog":
        parts = []
        for part in measurements.large_backlog(database, options.rows):
            parts.append(part)
            print(TABLES[name](parts).splitlines()[-1], file=sys.stderr)
        return parts
    results: dict[str, list[list[float]]] = {entrant.name: [] for entrant in ENTRANTS}
    for number in range(options.rounds):
        for entrant in reversed(ENTRANTS) if number % 2 else ENTRANTS:
            results[entrant.name].append(measurements.drain(entrant, database, options.seconds))
            print(f"{entrant.name:40} {results[entrant.name][-1][0]:9,.0f}/s", file=sys.stderr)
    return results


def main(arguments: Sequence[str] | None = None) -> int:
    """Measure and print the tables."""
    parser = _parser()
    options = parse_options(parser, arguments, rounds=3, json="bench-outbox.json")
    if set(options.only or ()) - set(TABLES):
        parser.error(f"--only takes some of: {', '.join(TABLES)}")
    if missing := _missing():
        print("The outbox is left out.", *missing, sep="\n  ", file=sys.stderr)
        return int(options.write)
    # All servers keep their data in temporary directories, so this puts that data under `--dir`.
    tempfile.tempdir = str(options.dir.resolve())
    with tempfile.TemporaryDirectory() as scratch:
        facts = report.machine_facts(Path(scratch)) | {"others": _versions()}
    run = {"environment": facts, "rounds": options.rounds, "outbox": {}}
    print(tables(run)["outbox-machine"], end="\n\n")
    with PostgreSQL(durable=True) as database:
        for name in options.only or TABLES:
            run["outbox"][name] = _measure(name, database, options)
            options.json.write_text(json.dumps(run, indent=1))
            print(tables(run)[f"outbox-{name}"], end="\n\n", flush=True)
    return pages.main([str(options.json)]) if options.write else 0


if __name__ == "__main__":
    # Turn SIGTERM into a normal exit, so that the cleanup code stops the child processes.
    signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(128 + number))
    sys.exit(main())
