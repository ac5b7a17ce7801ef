"""How long ``kvctl undelete`` takes for 10,000 of 100,000 keys: ``python -m tests.bench.undo``."""

from __future__ import annotations

import subprocess
import sys
import tempfile
import time
from pathlib import Path

from recipes.sync import Client, Put
from tests.support.clusters import OURS, ClusterProcesses
from tests.support.etcd import newest

KEYS = 100_000


def measure(name: str, endpoints: str, directory: Path) -> None:
    """Print the seconds of the whole command for each source, the backups of servers measured earlier among them."""

    def kvctl(*words: str) -> None:
        command = [sys.executable, "-m", "recipes.ctl", "--endpoints", endpoints, *words]
        subprocess.run(command, check=True, cwd=directory, stdout=subprocess.DEVNULL)

    with Client(endpoints, timeout=60) as kv:
        for first in range(0, KEYS, 125):
            revision = kv.txn(then=[Put(f"app/{n:05}", f"{n:0100}") for n in range(first, first + 125)]).revision
        kvctl("snapshot", "save", f"{name}.db")
        for source in ("--last-change", f"--rev={revision}", *(f"--from={f.name}" for f in directory.glob("*.db"))):
            kv.delete("app/3", prefix=True)
            kv.put("app/30000", "newer")
            began = time.perf_counter()
            kvctl("undelete", "app/", source, "--yes")
            print(f"{name:9}{source:20}{time.perf_counter() - began:5.1f} s", flush=True)
            values = [item.text for item in kv.range("app/3", prefix=True)]
            assert values == ["newer", *(f"{n:0100}" for n in range(30_001, 40_000))]


def main() -> None:
    """Measure on one member of etcd, then of kvserver."""
    with tempfile.TemporaryDirectory() as directory:
        for name, program in (("etcd", (str(newest().etcd),)), ("kvserver", OURS)):
            with ClusterProcesses(program, 1) as cluster:
                measure(name, cluster.endpoints, Path(directory))


if __name__ == "__main__":
    main()
