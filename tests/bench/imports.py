"""``python -m tests.bench.imports``: what a script that takes one lock costs, beside the last release.

Each run is a new process with compiled modules, and the two releases alternate.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from tests.bench.markdown import number, table
from tests.compatibility.released.checkout import LATEST, ROOT, checkout
from tests.support.processes import NodeProcess

PAIRS = 15

SCRIPT = """
import sys, time
from recipes.sync import Service

with Service("script", endpoints=sys.argv[1]).lock("once"):
    pass
modules, seconds = len(sys.modules), time.process_time()
import json, resource
print(json.dumps([modules, seconds, resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024]))
"""


def run_script(code: Path, endpoint: str) -> list[float]:
    """Return the script's number of modules, its CPU seconds and its resident MiB, with the library in a directory."""
    command = [sys.executable, "-P", "-c", SCRIPT, endpoint]
    environment = os.environ | {"PYTHONPATH": str(code)}
    figures: list[float] = json.loads(subprocess.check_output(command, env=environment))
    return figures


def main() -> None:
    """Measure both releases and print a table."""
    new: list[list[float]] = []
    old: list[list[float]] = []
    sides = [(ROOT, new), (checkout(LATEST), old)]
    with TemporaryDirectory(prefix="bench-") as folder, NodeProcess(data_dir=Path(folder)) as node:
        for code, _ in sides:
            run_script(code, node.endpoint)  # compiles the modules
        for _ in range(PAIRS):
            sides.reverse()
            for code, runs in sides:
                runs.append(run_script(code, node.endpoint))

    lines = []
    for place, (name, digits) in enumerate([("modules", 0), ("CPU seconds", 2), ("resident MiB", 1)]):
        medians = [number(median(run[place] for run in runs), digits) for runs in (new, old)]
        ratio = median(mine[place] / other[place] for mine, other in zip(new, old, strict=True))
        lines.append([name, *medians, number(ratio, 2)])
    print(table(["import and first lock", "this version", "last release", "ratio"], lines))


if __name__ == "__main__":
    main()
