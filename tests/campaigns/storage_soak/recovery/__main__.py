"""``python -m tests.campaigns.storage_soak.recovery``: fills the store and the disk; exits with 1 after a violation.

The volumes are small tmpfs mounts in a private mount namespace, which needs Linux and ``unshare``.
"""

from __future__ import annotations

import argparse
import io
import logging
import shutil
import sys
import tempfile
from contextlib import redirect_stdout
from functools import partial
from pathlib import Path

from tests.campaigns.storage_soak.record import MIB
from tests.campaigns.storage_soak.recovery.campaign import DISK_PHASES, STORE_PHASES, Recovery
from tests.campaigns.storage_soak.recovery.volumes import enter_mount_namespace
from tests.campaigns.summary import print_summary


def main() -> int:
    """Run."""
    phases = [*STORE_PHASES, *DISK_PHASES]
    parser = argparse.ArgumentParser(prog="python -m tests.campaigns.storage_soak.recovery", description=__doc__)
    parser.add_argument("--members", type=int, nargs="+", default=[1, 3], help="cluster sizes (default: 1 3)")
    parser.add_argument("--phases", nargs="+", choices=phases, default=phases, help="default: all")
    parser.add_argument("--quota-kib", type=int, default=2048, help="while the store is filled (default: 2048)")
    parser.add_argument("--disk-mib", type=int, default=64, help="the size of each volume (default: 64)")
    parser.add_argument("--seed", type=int, default=1, help="of the values and the victims (default: 1)")
    options = parser.parse_args()
    if any(phase in DISK_PHASES for phase in options.phases):
        enter_mount_namespace()
    directory = Path(tempfile.mkdtemp(prefix="recovery-soak-"))
    print(f"the logs in {directory} stay after a failure", flush=True)
    logging.basicConfig(filename=directory / "clients.log", format="%(asctime)s %(name)s %(message)s")
    report = partial(print, file=sys.stdout, flush=True)
    violations = []
    for members in options.members:
        for kind, quota, disk in ((STORE_PHASES, options.quota_kib << 10, 0), (DISK_PHASES, 0, options.disk_mib * MIB)):
            if chosen := [name for name in kind if name in options.phases]:
                recovery = Recovery(directory / f"{members}-{chosen[0]}", members, quota, disk, options.seed, report)
                # Discard stdout, because the members print the ends of their logs when they are closed.
                with redirect_stdout(io.StringIO()):
                    record = recovery.run(chosen)
                violations += record.violations()
    print(*dict.fromkeys(violations), sep="\n")
    sizes = " and ".join(map(str, options.members))
    print_summary(f"filled in {len(options.phases)} ways, with {sizes} members; {len(violations)} violations")
    if violations:
        return 1
    shutil.rmtree(directory)
    return 0


if __name__ == "__main__":
    sys.exit(main())
