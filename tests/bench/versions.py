"""``python -m tests.bench.versions OLD``: this version of the node beside another one, on this machine.

OLD is a commit, or a checkout with its own ``.venv`` (``git worktree add ../old COMMIT; make -C ../old venv``). Both
stand ready and are loaded in turn, pair after pair; who begins alternates. What counts is the median of the pairs'
ratios, since this machine may do other things meanwhile, and processor time a request: of the member that gets the
load, of the other members together, and of all processes with the load generator.
"""

from __future__ import annotations

import argparse
import resource
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from statistics import median

from tests.bench.case import Case, Settings
from tests.bench.cases import SIX, all_cases
from tests.bench.fixed import FixedLoad
from tests.bench.load import WARM_UP_SECONDS, cpu_seconds
from tests.bench.servers import PROGRAMS, BenchCluster
from tests.bench.unary import H2Load
from tests.compatibility.released.checkout import server as released_server

REST_SECONDS = 0.3
"""Between two runs: write-back and collections of the one should not cost the other."""

NEW, OLD = "new", "old"
FIGURES = {
    "requests a second": 0,
    "us, the loaded member": 1,
    "us, other members": 1,
    "us, all and the client": 1,
}
"""What is measured, with the digits to print."""


def program(checkout: Path) -> Sequence[str]:
    """Return how to run a checkout's node: with its own interpreter, and none of the code that this runs from."""
    return ("env", f"PYTHONPATH={checkout}", str(checkout / ".venv/bin/python"), "-P", "-m", "kvserver")


def _generator_seconds() -> float:
    """Return the processor time of the load generators so far: the servers are not counted before they end."""
    used = resource.getrusage(resource.RUSAGE_CHILDREN)
    return used.ru_utime + used.ru_stime


def run(server: BenchCluster, case: Case, settings: Settings) -> list[float]:
    """Load a server once; return what :data:`FIGURES` names."""
    others = [pid for pid in server.pids if pid != server.process.pid]
    before = cpu_seconds(server.process.pid), sum(map(cpu_seconds, others)), _generator_seconds()
    rate = case.run(server, settings)[case.metrics[0].name]
    after = cpu_seconds(server.process.pid), sum(map(cpu_seconds, others)), _generator_seconds()
    loaded, rest, generator = (1e6 * (end - begin) for begin, end in zip(before, after, strict=True))
    # Include h2load's warm-up in the number of requests, because the measured CPU time includes it too.
    requests = rate * (settings.seconds + (WARM_UP_SECONDS if isinstance(case, H2Load) else 0))
    return [rate, loaded / requests, rest / requests, (loaded + rest + generator) / requests]


def is_comparable(case: Case) -> bool:
    """Return whether a case measures the highest rate of a server with default flags."""
    needs_flags = bool(case.door or case.args)
    # A fixed load takes its rate from etcd, which does not run here.
    measures_rate = case.metrics[0].higher_is_better and not isinstance(case, FixedLoad)
    return measures_rate and not needs_flags


def compare(case: Case, settings: Settings, members: int, pairs: int) -> dict[str, list[list[float]]]:
    """Run a case on both versions in turn; return the figures of all runs."""
    found: dict[str, list[list[float]]] = {NEW: [], OLD: []}
    servers: dict[str, BenchCluster] = {}
    try:
        for version in found:
            servers[version] = BenchCluster(version, settings.directory / version, members)
            case.prepare(servers[version], settings)
        for pair in range(pairs):
            for version in (NEW, OLD) if pair % 2 else (OLD, NEW):
                time.sleep(REST_SECONDS)
                found[version].append(run(servers[version], case, settings))
    finally:
        for server in servers.values():
            server.close()
    return found


def main() -> None:
    """Compare and print a line for each figure."""
    parser = argparse.ArgumentParser(prog="python -m tests.bench.versions", description=(__doc__ or "").split("\n")[0])
    parser.add_argument("old", type=Path, help="commit or checkout of the other version")
    parser.add_argument("--pairs", type=int, default=10)
    parser.add_argument("--seconds", type=int, default=2, help="for how long each run counts")
    parser.add_argument("--members", type=int, default=1, help="size of the clusters; the leader gets the load")
    parser.add_argument("--only", default="", help="cases whose name contains one of these words (comma separated)")
    parser.add_argument("--dir", default="/var/tmp", help="where the data lies: a tmpfs if the disk is busy")
    options = parser.parse_args()
    PROGRAMS[NEW] = program(Path(__file__).parents[2])
    PROGRAMS[OLD] = program(options.old.resolve()) if options.old.is_dir() else released_server(str(options.old))
    words = [word.strip() for word in options.only.split(",") if word.strip()]
    with tempfile.TemporaryDirectory(prefix="bench-", dir=options.dir) as directory:
        settings = Settings(options.seconds, Path(directory))
        cases = [case for case in all_cases(settings) if any(word in case.name for word in words)] if words else SIX
        cases = [case for case in cases if is_comparable(case)]
        if not cases:
            sys.exit(f"no case that counts requests has one of these words in its name: {options.only}")
        for case in cases:
            found = compare(case, settings, options.members, options.pairs)
            print(f"{case.name:<38} {'new':>10} {'old':>10} {'ratio':>6}", flush=True)
            for place, (name, digits) in enumerate(FIGURES.items()):
                new, old = ([figures[place] for figures in found[version]] for version in (NEW, OLD))
                if all(old):
                    ratio = median(mine / other for mine, other in zip(new, old, strict=True))
                    print(f"  {name:<36} {median(new):10,.{digits}f} {median(old):10,.{digits}f} {ratio:6.3f}")


if __name__ == "__main__":
    main()
