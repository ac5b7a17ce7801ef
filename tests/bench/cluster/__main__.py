"""``python -m tests.bench.cluster``, ``make bench NAME=cluster``: the five recipes on kvserver and on etcd.

Each round starts new servers. Both stand ready and take turns in each load, and the rounds alternate which begins.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import signal
import sys
import tempfile
from collections.abc import Sequence
from contextlib import ExitStack, closing
from itertools import product
from pathlib import Path

from tests.bench import pages, report
from tests.bench.cluster.loads import LOADS, measure
from tests.bench.cluster.tables import ROUTES, Figures, tables
from tests.bench.load import LoadError
from tests.bench.peers.options import parse_options
from tests.bench.servers import KINDS, BenchCluster, use_etcd
from tests.support.etcd import newest


def _add_round(figures: Figures, kinds: Sequence[str], members: int, home: Path, seconds: float) -> None:
    """Measure each load of ``figures`` once on each route into clusters of this size.

    Raises:
        LoadError: a cluster held an election, so a figure may belong to another route.
    """
    routes = [route for route in ROUTES if route.members == members]
    with ExitStack() as stack:
        clusters = [stack.enter_context(closing(BenchCluster(kind, home / kind, members))) for kind in kinds]
        terms = {cluster.kind: cluster.status().raftTerm for cluster in clusters}
        for route, load, cluster in product(routes, figures, clusters):
            urls = cluster.urls
            duration = asyncio.run(measure(LOADS[load], urls[route.caller], urls[route.reader], seconds))
            if cluster.status().raftTerm != terms[cluster.kind]:
                raise LoadError(f"{cluster.kind} held an election during the run; repeat it on an idle machine")
            figures[load].setdefault(route.name, {}).setdefault(cluster.kind, []).append(duration)
            print(f"{load:30} {route.name:26} {cluster.kind:9} {1000 * duration:6.2f} ms", file=sys.stderr)


def main(arguments: Sequence[str] | None = None) -> int:
    """Measure and print the table."""
    parser = argparse.ArgumentParser(prog="python -m tests.bench.cluster", description=__doc__)
    parser.add_argument("--seconds", type=float, default=0.7, help="the duration of one run")
    options = parse_options(parser, arguments, rounds=5, json="bench-cluster.json")
    figures: Figures = {name: {} for name in LOADS if any(words.lower() in name for words in options.only or [""])}
    if not figures:
        parser.error("--only matches none of the rows:\n" + "\n".join(LOADS))
    use_etcd(newest().etcd)
    kinds = list(KINDS)
    with tempfile.TemporaryDirectory(prefix="bench-", dir=options.dir) as home:
        run = {"environment": report.environment(Path(home)), "rounds": 0, "cluster": figures}
        for number in range(options.rounds):
            for members in sorted({route.members for route in ROUTES}):
                _add_round(figures, kinds, members, Path(home), options.seconds)
            kinds.reverse()
            run["rounds"] = number + 1
            options.json.write_text(json.dumps(run, indent=1))  # an interrupted run keeps its whole rounds
    found = tables(run)
    print(found["cluster-machine"], found["cluster"], sep="\n\n")
    return pages.main([str(options.json)]) if options.write else 0


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(128 + number))  # the servers end with it
    sys.exit(main())
