"""Puts a control plane of Kubernetes through the same steps on kvserver and on genuine etcd."""

from __future__ import annotations

import argparse
import shutil
import signal
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path

from tests.compatibility.foreign.build import require
from tests.compatibility.foreign.control_plane.processes import ControlPlane, install
from tests.compatibility.foreign.control_plane.steps import KubernetesTrial
from tests.support.clusters import OURS
from tests.support.etcd import newest


def outcomes_on(name: str, server: Sequence[str], tool: Sequence[str], pods: int, objects: int) -> list[str]:
    """Take all steps on one store, and return their outcomes."""
    folder = Path(tempfile.mkdtemp(prefix="control-plane-"))
    print(f"On {name}; if a step fails, logs and data stay in {folder}", flush=True)
    outcomes = []
    with closing(ControlPlane(folder, server, tool)) as plane:
        for title, step in KubernetesTrial(plane, pods, objects).steps().items():
            began = time.monotonic()
            try:
                outcomes.append(step())
                print(f"  {title:<27}{time.monotonic() - began:6.1f} s  {outcomes[-1]}", flush=True)
            finally:
                for reason, count in Counter(plane.api.repeated).most_common(5):
                    print(f"    {count} calls repeated after {reason}", flush=True)
                plane.api.repeated.clear()
    shutil.rmtree(folder)
    return outcomes


def main() -> None:
    """Run the command."""
    parser = argparse.ArgumentParser(prog="python -m tests.compatibility.foreign.control_plane", description=__doc__)
    parser.add_argument("--pods", type=int, default=200, help="of the deployment")
    parser.add_argument("--objects", type=int, default=50_000, help="of the long list")
    options = parser.parse_args()
    if options.pods < 4 or options.objects < 1:
        parser.error("it takes at least 4 pods and 1 object")
    require("go", "micromamba")
    install()
    etcd = newest()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    ours = outcomes_on("kvserver", OURS, [str(Path(sys.executable).with_name("kvctl"))], **vars(options))
    theirs = outcomes_on(f"etcd {etcd.version}", [etcd.etcd], [etcd.etcdutl], **vars(options))
    assert ours == theirs
    print(f"All {len(ours)} steps had the same outcome on both.")


if __name__ == "__main__":
    main()
