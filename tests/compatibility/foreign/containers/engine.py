"""A Docker engine that reaches no registry, with stand-ins for the public images that the examples name."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests import CACHE
from tests.compatibility.foreign.containers.host import Host, booted
from tests.compatibility.foreign.containers.programs import Programs, install_from_conda
from tests.docs.guides.machines import copy_checkout, wheels

HERE = Path(__file__).parent
COMPOSE_VERSION = "2.33.0"
IPTABLES = ("iptables", "libip4tc2", "libip6tc2", "libxtables12", "libnetfilter-conntrack3", "libnfnetlink0")
DOCKER = Programs(
    CACHE / f"docker-compose-{COMPOSE_VERSION}",
    from_conda=[f"docker-compose={COMPOSE_VERSION}"],
    from_debian=["docker.io", "tini", "libdevmapper1.02.1", *IPTABLES],
)
PYTHON_IMAGE = "python:3.11-slim"
POSTGRES_VERSION = 17
POSTGRES_IMAGE = f"postgres:{POSTGRES_VERSION}"


@contextmanager
def docker_engine(folder: Path) -> Iterator[Host]:
    """Run a host with Docker, the stand-in images, and a copy of the project in the directory ``checkout``."""
    copy_checkout(folder / "checkout")
    environment = DOCKER.environment(folder) | {
        "XTABLES_LIBDIR": str(DOCKER.debian / f"usr/lib/{os.uname().machine}-linux-gnu/xtables"),
        "PIP_NO_INDEX": "1",
        "PIP_FIND_LINKS": str(folder / "index"),
    }
    with booted(folder, HERE / "engine.sh", environment) as host:
        _import_python(host)
        _build_postgres(host)
        yield host


def _import_python(host: Host) -> None:
    """Import Debian's Python, whose pip installs from a directory of wheels."""
    root = DOCKER.small_debian("python3-venv,python3-pip", "ln -s python3 /usr/bin/python")
    index = shutil.copytree(wheels(), host.folder / "index")
    requirements = host.folder / "checkout/examples/project/requirements.txt"
    subprocess.run([sys.executable, "-m", "pip", "wheel", "-q", "--wheel-dir", index, "-r", requirements], check=True)
    pip = "PIP_NO_INDEX=1 PIP_FIND_LINKS=/index PIP_BREAK_SYSTEM_PACKAGES=1"
    settings = f"ENV PATH=/usr/local/bin:/usr/sbin:/usr/bin {pip}"
    files = f"-C '{root}' --exclude='./dev/*' . -C '{host.folder}' ./index"
    host.run(f"tar c {files} | docker import --change '{settings}' - {PYTHON_IMAGE}")


def _build_postgres(host: Host) -> None:
    context = shutil.copytree(HERE / "postgres", host.folder / "postgres")
    install_from_conda(context / "programs", "--relocate-prefix=/opt/postgresql", f"postgresql={POSTGRES_VERSION}")
    host.run(f"docker build --file postgres/Containerfile --tag {POSTGRES_IMAGE} postgres")
