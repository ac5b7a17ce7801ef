"""Follows "Run on Kubernetes" on a real node: updates, lost volumes, scaling and a restore, under a writer."""

from __future__ import annotations

import os
import shutil
import signal
import tempfile
import time
from pathlib import Path

from tests.foreign.build import require
from tests.foreign.stateful_set import image
from tests.foreign.stateful_set.node import booted, install, own_cgroups
from tests.foreign.stateful_set.steps import IMAGE, StatefulSetTrial


def main() -> None:
    """Run the command."""
    require("micromamba")
    if os.geteuid() or not shutil.which("apt-get") or "memory" not in own_cgroups():
        raise SystemExit("this needs root on Debian 12, with control groups of version 1")
    install()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    folder = Path(tempfile.mkdtemp(prefix="stateful-set-"))
    print(f"If a step fails, logs and data stay in {folder}", flush=True)
    image.build(folder / "image.tar", IMAGE)
    with booted(folder) as node:
        for title, step in StatefulSetTrial(node).steps().items():
            began = time.monotonic()
            outcome = step()
            print(f"  {title:<27}{time.monotonic() - began:6.1f} s  {outcome}", flush=True)
    shutil.rmtree(folder)


if __name__ == "__main__":
    main()
