"""``python -m tests.bench``, ``make bench NAME=one-member``: our node beside genuine etcd on this machine.

Each case gets two fresh servers; both stand ready, one works: they are loaded in turn, round after round, and who
begins alternates.
"""

from __future__ import annotations

import argparse
import json
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from subprocess import SubprocessError

import grpc

from tests.bench import report
from tests.bench.case import SIZES, Case, Settings
from tests.bench.cases import CLUSTER, PARTS, all_cases
from tests.bench.load import LoadError
from tests.bench.report import Row
from tests.bench.servers import KINDS, BenchCluster, BenchServer, use_etcd
from tests.support.etcd import newest
from tests.support.processes import ProcessFailedError
from tests.tools.bench_pages import pages

FAILURES = (LoadError, grpc.RpcError, ProcessFailedError, SubprocessError, OSError)
"""What ends a round or a case, and not the others. TimeoutError is an OSError."""

REST_SECONDS = 0.3
"""Between two runs: write-back and collections of the one should not cost the other."""

FURTHER_MEASUREMENTS = """

further measurements, besides those of `make bench NAME=list`:
  python -m tests.bench.versions COMMIT   the server's six loads beside another version
  python -m tests.bench.in_flight         the server's peak memory under load
  python -m tests.bench.logins            the rate of wrong passwords that the login throttle admits
  python -m tests.recipes.ctl.console.large   the console's pages with 100,000 keys, 5,000 locks and 2,000 instances
"""


def start(kind: str, directory: Path, members: int, case: Case) -> BenchServer:
    """Start one of the two, alone or as a cluster."""
    if members > 1:
        return BenchCluster(kind, directory, members)
    return BenchServer(kind, directory, case.door, case.args)


def measure(case: Case, rows: Sequence[Row], settings: Settings, rounds: int, members: int) -> None:
    """Run one case on both servers in turn, and write its figures into its rows."""
    servers: dict[str, BenchServer] = {}
    try:
        for kind in KINDS:
            servers[kind] = start(kind, settings.directory / kind, members, case)
        for server in servers.values():
            case.prepare(server, settings)
        case.prepare_together(servers, settings)
        terms = {kind: server.status().raftTerm for kind, server in servers.items()}
        for number in range(min(rounds, case.rounds_max or rounds)):
            for kind in KINDS if number % 2 == 0 else reversed(KINDS):
                time.sleep(REST_SECONDS)
                try:
                    found = case.run(servers[kind], settings)
                except FAILURES as error:
                    print(f"  {case.name}, round {number + 1}, {kind}: {error}", file=sys.stderr, flush=True)
                    continue
                figures = []
                for row in rows:
                    value = found.get(row.metric.name)
                    if value is not None:
                        row.runs[kind].append(value)
                        figures.append(f"{value:,.{row.metric.digits}f}{row.metric.unit}")
                print(f"  {case.name}, round {number + 1}, {kind}: {', '.join(figures)}", file=sys.stderr, flush=True)
        for kind, server in servers.items():
            elections = server.status().raftTerm - terms[kind]
            if elections and not case.restarts:
                print(f"  {case.name}: {kind} elected {elections} times under the load", file=sys.stderr, flush=True)
    finally:
        for server in servers.values():
            server.close()


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m tests.bench",
        description="kvserver beside genuine etcd",
        epilog="parts, with the minutes that they take with the usual rounds on two cores:\n"
        + "\n".join(f"  {name:<8}{text}" for name, text in PARTS.items())
        + FURTHER_MEASUREMENTS,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--rounds", type=int, default=5, help="runs of each case on each server")
    parser.add_argument("--seconds", type=int, default=2, help="length of a run")
    parser.add_argument("--quick", action="store_true", help="one round of one second: whether it works")
    parser.add_argument("--members", type=int, default=1, help="size of the clusters; the leader gets the load")
    parser.add_argument(
        "--only",
        default="",
        help="only these parts, and cases whose name contains one of these words (comma separated)",
    )
    parser.add_argument("--stream-keys", type=int, default=1_000_000, help="how many keys RangeStream reads")
    parser.add_argument("--large", action="store_true", help="ten times the usual size, and nothing else")
    for name, count in SIZES.items():
        parser.add_argument(f"--large-{name}", type=int, default=count, help=f"how many {name} --large has: {count:,}")
    parser.add_argument("--dir", default="/var/tmp", help="where the data directories lie; a disk, not a tmpfs")
    parser.add_argument("--etcd", metavar="PROGRAM", help="another etcd than the newest, for example /usr/bin/etcd")
    parser.add_argument("--json", metavar="PATH", help="write all runs there, for tests.tools.bench_pages")
    parser.add_argument("--write", action="store_true", help="replace the measured rows in the documentation")
    parser.add_argument("--list", action="store_true", help="list the cases with their commands")
    return parser


def choose(cases: Sequence[Case], only: str, large: bool) -> list[Case]:
    """Return the cases of the parts and with the words in ``only``; without any, all of the usual or the large size."""
    words = [word.strip() for word in only.split(",") if word.strip()]
    if words:
        return [case for case in cases if case.part in words or any(word in case.name for word in words)]
    return [case for case in cases if (case.part == "size") == large]


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the benchmarks."""
    options = _parser().parse_args(arguments)
    # Turn SIGTERM into a normal exit, so that the cleanup code stops the child processes.
    signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(128 + number))
    use_etcd(options.etcd or newest().etcd)
    if options.quick:
        options.rounds, options.seconds = 1, 1
    directory = Path(tempfile.mkdtemp(prefix="bench-", dir=options.dir))
    sizes = {name: getattr(options, f"large_{name}") for name in SIZES}
    settings = Settings(options.seconds, directory, options.stream_keys, sizes)
    chosen = choose(all_cases(settings) if options.members == 1 else CLUSTER, options.only, options.large)
    rows: list[Row] = []
    minutes: dict[str, float] = {}
    try:
        if options.list:
            print("\n".join(f"{case.name}: {case.command(settings)}" for case in chosen))
            return 0
        facts = {**report.environment(directory), "members": options.members}
        if facts["file_system"] == "tmpfs":
            raise LoadError(f"--dir={options.dir} is a tmpfs, where a sync costs nothing: choose a directory on a disk")
        for case in chosen:
            started = time.monotonic()
            new = report.rows_of(case, case.command(settings))
            rows += new
            try:
                measure(case, new, settings, options.rounds, options.members)
            except FAILURES as error:
                print(f"{case.name}: {error}", file=sys.stderr, flush=True)
            minutes[case.part] = minutes.get(case.part, 0.0) + (time.monotonic() - started) / 60
            if options.json:
                found = report.as_json(facts, rows, options.rounds, options.seconds)
                Path(options.json).write_text(json.dumps(found, indent=1))
    except LoadError as error:
        print(error, file=sys.stderr)
        return 1
    finally:
        shutil.rmtree(directory, ignore_errors=True)
    print(report.heading(facts, options.rounds, options.seconds), end="\n\n")
    print(report.table(rows), end="\n\n")
    print(report.summary(rows))
    print("minutes: " + ", ".join(f"{part} {spent:.1f}" for part, spent in minutes.items()))
    print("commands: python -m tests.bench --list")
    if options.write:
        if not rows or not all(row.runs[kind] for row in rows for kind in KINDS):
            print("The documentation is unchanged, because not every row has both servers' figures.", file=sys.stderr)
            return 1
        scope = " and ".join(f'"{pages.words(case.name)}"' for case in chosen)
        if options.members > 1:
            scope += f" on {options.members} members"
        pages.write(pages.Runs([report.as_json(facts, rows, options.rounds, options.seconds) | {"scope": scope}]))
    return 0 if all(row.runs["kvserver"] for row in rows) else 1


if __name__ == "__main__":
    sys.exit(main())
