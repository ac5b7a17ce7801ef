"""``python -m tests.bench.cluster``, ``make bench NAME=cluster``: the five recipes on kvserver and on etcd.

Each round starts new servers. Both stand ready and take turns in each load, and the rounds alternate which begins.
Clusters of three also run with TLS and a role, in turn with the open ones.
"""

from __future__ import annotations

import argparse
import json
import signal
import ssl
import sys
import tempfile
from collections.abc import Sequence
from contextlib import ExitStack, closing
from functools import partial
from itertools import product
from pathlib import Path

from tests.bench import report
from tests.bench.cluster.loads import LOADS, measure
from tests.bench.cluster.secured import SecuredBenchCluster
from tests.bench.cluster.tables import ROUTES, SECURED_MEMBERS, Figures, server_name, tables
from tests.bench.load import LoadError, with_busy_cores
from tests.bench.peers.options import parse_options
from tests.bench.servers import KINDS, BenchCluster, use_etcd
from tests.support.etcd import newest
from tests.tools.bench_pages import pages

TURNS = 5
"""How often the servers alternate in each load of a round. The speed of a virtual machine drifts within seconds."""


def _add_round(
    figures: Figures, cores: Figures, kinds: Sequence[str], members: int, home: Path, seconds: float
) -> None:
    """Measure each load of ``figures`` several times on each route into clusters of this size.

    ``cores`` receives how many cores the members kept busy meanwhile.

    Raises:
        LoadError: a cluster held an election, so a figure may belong to another route.
    """
    routes = [route for route in ROUTES if route.members == members]
    with ExitStack() as stack:
        clusters: dict[str, BenchCluster] = {}
        for is_secured, kind in product([False, True] if members == SECURED_MEMBERS else [False], kinds):
            name = server_name(kind, is_secured=is_secured)
            new_cluster = SecuredBenchCluster if is_secured else BenchCluster
            clusters[name] = stack.enter_context(closing(new_cluster(kind, home / name, members)))
        terms = {name: cluster.status().raftTerm for name, cluster in clusters.items()}
        for route, load, _, (name, cluster) in product(routes, figures, range(TURNS), clusters.items()):
            urls = cluster.urls
            turn = partial(measure, LOADS[load], cluster, urls[route.caller], urls[route.reader], seconds)
            duration, busy = with_busy_cores(cluster.pids, turn)
            if cluster.status().raftTerm != terms[name]:
                raise LoadError(f"{name} held an election during the run; repeat it on an idle machine")
            for found, figure in ((figures, duration), (cores, busy)):
                found.setdefault(load, {}).setdefault(route.name, {}).setdefault(name, []).append(figure)
            print(f"{load:30} {route.name:26} {name:17} {1000 * duration:6.2f} ms {busy:5.2f} cores", file=sys.stderr)


def main(arguments: Sequence[str] | None = None) -> int:
    """Measure and print the table."""
    parser = argparse.ArgumentParser(prog="python -m tests.bench.cluster", description=__doc__)
    parser.add_argument("--seconds", type=float, default=0.2, help="the duration of one turn")
    options = parse_options(parser, arguments, rounds=5, json="bench-cluster.json")
    figures: Figures = {name: {} for name in LOADS if any(words.lower() in name for words in options.only or [""])}
    if not figures:
        parser.error("--only matches none of the rows:\n" + "\n".join(LOADS))
    use_etcd(newest().etcd)
    kinds = list(KINDS)
    cores: Figures = {}
    with tempfile.TemporaryDirectory(prefix="bench-", dir=options.dir) as home:
        facts = report.environment(Path(home))
        facts["others"] = f"OpenSSL {ssl.OPENSSL_VERSION.split()[1]}, etcd {facts['etcd']}"
        run = {"environment": facts, "rounds": 0, "cluster": figures, "cores": cores}
        for number in range(options.rounds):
            for members in sorted({route.members for route in ROUTES}):
                _add_round(figures, cores, kinds, members, Path(home), options.seconds)
            kinds.reverse()
            run["rounds"] = number + 1
            # Save after every round, so that an interrupted run keeps its completed rounds.
            options.json.write_text(json.dumps(run, indent=1))
    found = tables(run)
    print(found["cluster-machine"], found["cluster"], found["cluster-secured"], sep="\n\n")
    return pages.main([str(options.json)]) if options.write else 0


if __name__ == "__main__":
    # Turn SIGTERM into a normal exit, so that the cleanup code stops the child processes.
    signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(128 + number))
    sys.exit(main())
