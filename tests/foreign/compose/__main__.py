"""Builds the image and runs the compose file as their comments and the guide say, and loses containers and volumes."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

from tests import CACHE
from tests.docs.guides.machines import copy_checkout, wheels
from tests.foreign.compose.steps import ComposeTrial
from tests.foreign.containers.host import Host, booted, prepared, take
from tests.foreign.containers.programs import Programs

COMPOSE_VERSION = "2.33.0"
IPTABLES = ("iptables", "libip4tc2", "libip6tc2", "libxtables12", "libnetfilter-conntrack3", "libnfnetlink0")
PROGRAMS = Programs(
    CACHE / f"docker-compose-{COMPOSE_VERSION}",
    from_conda=[f"docker-compose={COMPOSE_VERSION}"],
    from_debian=["docker.io", "tini", "libdevmapper1.02.1", *IPTABLES],
)


def import_base(host: Host) -> None:
    """Give the engine a stand-in for the base image: Debian's Python, whose pip installs from a folder of wheels."""
    root = PROGRAMS.small_debian("python3-venv,python3-pip", "ln -s python3 /usr/bin/python")
    shutil.copytree(wheels(), host.folder / "wheels")
    settings = "ENV PATH=/usr/sbin:/usr/bin PIP_NO_INDEX=1 PIP_FIND_LINKS=/wheels"
    files = f"-C '{root}' --exclude='./dev/*' . -C '{host.folder}' ./wheels"
    host.run(f"tar c {files} | docker import --change '{settings}' - python:3.11-slim")


def main() -> None:
    """Run the command."""
    with prepared(PROGRAMS) as folder:
        copy_checkout(folder / "checkout")
        own = {"XTABLES_LIBDIR": str(PROGRAMS.debian / f"usr/lib/{os.uname().machine}-linux-gnu/xtables")}
        with booted(folder, Path(__file__).with_name("services.sh"), PROGRAMS.environment(folder) | own) as host:
            import_base(host)
            take(ComposeTrial(host).steps())


if __name__ == "__main__":
    main()
