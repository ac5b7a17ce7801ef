"""``python -m tests.bench.fleet``: prints a column for each fleet and release, and fails if a target is missed."""

from __future__ import annotations

import argparse
import math
import os
import ssl
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager, redirect_stdout
from functools import partial
from itertools import product
from pathlib import Path
from typing import NoReturn

from recipes.errors import DeadlineExceededError, UnavailableError
from tests.bench.fleet import servers
from tests.bench.fleet.dead_holder import seconds_until_free
from tests.bench.fleet.handler_scenario import HandlerScenario
from tests.bench.fleet.handshakes import key_exchange
from tests.bench.fleet.lost_majority import NoLeaderError, degraded_restart, network_outage
from tests.bench.fleet.registered_scenario import RegisteredScenario
from tests.bench.fleet.report import CURRENT, FAILURE_LABELS, Results, missed_targets, table
from tests.bench.fleet.scenario import TTL_SECONDS
from tests.compatibility.released.checkout import LATEST, LATEST_VERSION, checkout, server
from tests.kvserver.cluster.namespaces import UNSHARE, become_router
from tests.kvserver.cluster.secured import SecuredCluster
from tests.support.clusters import OURS, ClusterProcesses

COMMITS = {CURRENT: "", LATEST_VERSION: LATEST}

KINDS = ["handlers", "registered"]

SERVICE_INSTANCES = 100
"""The size of each service of a registered fleet. An instance then watches as many others in a fleet of any size."""

FAILURES_BY_MEMBERS: dict[int, dict[str, servers.Failure]] = {
    1: {"restart": servers.restart, "throttled": servers.throttled_restart},
    3: {
        "leader": servers.killed_leader,
        "rolling": servers.rolling_restart,
        "degraded": degraded_restart,
        "outage": network_outage,
    },
}

ROWS = ["start", *FAILURE_LABELS, "lock", "costs"]

COMPARED_ROWS = ["start", "restart", "lock"]
"""The rows that earlier releases run too. In the others, their fleets may take minutes to recover."""


@contextmanager
def started_cluster(program: Sequence[str], members: int, *, is_secured: bool) -> Iterator[servers.Cluster]:
    """Run an open cluster, or one with the production checklist's setup."""
    if not is_secured:
        with ClusterProcesses(program, members) as cluster:
            yield cluster
        return
    with tempfile.TemporaryDirectory(prefix="fleet-") as directory:
        secured = SecuredCluster(Path(directory), members)
        for member in secured:
            member.program = program
        # The members print the ends of their logs when they close. Send those to stderr, because stdout is for the
        # table.
        with redirect_stdout(sys.stderr), secured:
            yield secured


def measure(results: Results, rows: list[str], arguments: argparse.Namespace) -> None:
    """Add some rows to a column, with its release's server and library. Rows with as many members share a fleet."""
    release, size = results.release, results.size
    has_handlers = results.kind == "handlers"
    services = arguments.services or math.ceil(size / SERVICE_INSTANCES)
    new_scenario = HandlerScenario if has_handlers else partial(RegisteredScenario, services=services)
    commit = COMMITS[release]
    program = server(commit) if commit else OURS
    library = checkout(commit) if commit else None
    if has_handlers and "lock" in rows:
        with ClusterProcesses(program, 1) as idle:
            results.lock_seconds = seconds_until_free(idle.endpoints, library)
        print(f"{release}: a dead holder's lock is free after {results.lock_seconds:.2f} s", file=sys.stderr)
    for members, failures in FAILURES_BY_MEMBERS.items():
        chosen = [row for row in failures if row in rows]
        has_costs = has_handlers and members == 1 and "costs" in rows
        has_start = members == 1 and "start" in rows
        if not (chosen or has_costs or has_start):
            continue
        with (
            started_cluster(program, members, is_secured=arguments.secured) as cluster,
            closing(new_scenario(cluster, size, library, arguments.ttl)) as scenario,
        ):
            member = servers.running(cluster)[0]
            if member.context is not None:
                results.key_exchange = key_exchange(member.client_url, member.context)
            print(f"{release}, {size} instances ({results.kind}), {members} members: start", file=sys.stderr)
            start = scenario.start()
            print(f"  {start}", file=sys.stderr)
            if has_start:
                results.start = start
            for row in chosen:
                print(f"{release}, {size} instances: {row}", file=sys.stderr)
                try:
                    recoveries = scenario.recoveries(failures[row], arguments.runs)
                except (NoLeaderError, TimeoutError, DeadlineExceededError, UnavailableError) as error:
                    print(f"  no recovery, so this fleet's other rows are skipped: {error}", file=sys.stderr)
                    (results.leaderless if isinstance(error, NoLeaderError) else results.collapses).append(row)
                    has_costs = False
                    break
                results.recoveries.setdefault(row, []).extend(recoveries)
            if has_costs:
                print(f"{release}, {size} instances: costs", file=sys.stderr)
                results.costs = scenario.costs(arguments.idle_seconds)
                print(f"  {results.costs}", file=sys.stderr)


def restart_in_network_namespace() -> NoReturn:
    """Run this command again where it can drop packets without affecting the machine."""
    # In a user namespace, root would lose the real-time priority that throttling a server needs.
    unshare = ("unshare", "--net") if os.geteuid() == 0 else UNSHARE
    os.execvp("unshare", [*unshare, sys.executable, "-m", "tests.bench.fleet", *sys.argv[1:], "--in-namespace"])


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("--sizes", type=int, nargs="+", default=[1000], help="the numbers of instances")
    parser.add_argument("--releases", nargs="+", choices=COMMITS, default=list(COMMITS), help="whose code runs")
    parser.add_argument("--rows", nargs="+", choices=ROWS, default=ROWS, help="what to measure")
    parser.add_argument("--kinds", nargs="+", choices=KINDS, default=KINDS, help="what the instances do")
    parser.add_argument(
        "--services", type=int, default=0, help=f"the services of a registered fleet; 0 for one per {SERVICE_INSTANCES}"
    )
    parser.add_argument("--secured", action="store_true", help="use --join, client certificates and a role")
    parser.add_argument("--ttl", type=int, default=TTL_SECONDS, help="the TTL of the instances' leases, in seconds")
    parser.add_argument("--turns", type=int, default=3, help="how often the releases take turns, with new fleets")
    parser.add_argument("--runs", type=int, default=1, help="how often each failure is caused in a turn")
    parser.add_argument(
        "--earlier-rows", nargs="+", choices=ROWS, default=COMPARED_ROWS, help="which of them for an earlier release"
    )
    parser.add_argument("--idle-seconds", type=float, default=30, help="how long the idle fleet is measured")
    parser.add_argument("--in-namespace", action="store_true", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.in_namespace:
        become_router()
    elif "outage" in arguments.rows:
        restart_in_network_namespace()
    # Allow bytecode caching, as in a real installation. Otherwise, each restart would compile the server again.
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    columns = []
    for kind, size in product(arguments.kinds, arguments.sizes):
        compared = [Results(release, kind, size) for release in arguments.releases]
        columns += compared
        # Alternate between the releases, so that a change in the machine's speed affects them all equally. After the
        # first turn, only the failure scenarios are repeated.
        for turn, results in product(range(arguments.turns), compared):
            rows = [row for row in arguments.rows if turn == 0 or row in FAILURE_LABELS]
            if results.release != CURRENT:
                rows = [row for row in rows if row in arguments.earlier_rows]
            measure(results, rows, arguments)
    setup = f"Client certificates and a role, with {ssl.OPENSSL_VERSION}" if arguments.secured else "No TLS or users"
    print(f"{setup}; a ttl of {arguments.ttl} s.", table(columns), sep="\n\n")
    missed = missed_targets(columns)
    for line in missed:
        print(line, file=sys.stderr)
    return bool(missed)


if __name__ == "__main__":
    sys.exit(main())
