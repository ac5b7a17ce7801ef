"""Machines for the guides: each has its own root folder, users, processes, systemd and address.

They see the host's ``/usr`` and Python read-only, and their network leads only to each other. So a guide's
``useradd``, ``systemctl`` and port 2379 are real, and touch nothing of the host. ``scp`` is a stand-in that copies
between the roots; ``pip`` installs from a folder of wheels.
"""

from __future__ import annotations

import hashlib
import os
import shutil
import subprocess
import sys
import tempfile
import time
import tomllib
from collections.abc import Mapping
from contextlib import ExitStack
from functools import cache
from pathlib import Path

from tests import CACHE
from tests.support.etcd import newest
from tests.support.namespaces import NAMESPACES, boot, inside
from tests.tools.pages import ROOT

SECONDS_MAX = 300
CHECKOUT = "/path/to/checkout"
WORKSTATION = "workstation"
ADDRESSES = {WORKSTATION: "10.0.0.100", **{f"node{number}": f"10.0.0.{number}" for number in range(1, 5)}}
PYTHON = "/usr" if sys.base_prefix == "/usr" else "/usr/local/python"
ENVIRONMENT = {
    "PATH": f"/tools:/usr/local/bin:{PYTHON}/bin:/usr/sbin:/usr/bin:/usr/local/etcd",
    "HOME": "/root",
    "LANG": "C.UTF-8",
    "PIP_NO_INDEX": "1",
    "PIP_FIND_LINKS": "/wheels",
}
FILES = {
    "etc/passwd": "root:x:0:0::/root:/bin/bash\n",
    "etc/group": "root:x:0:\n",
    "etc/hosts": "127.0.0.1 localhost\n",
    "etc/login.defs": "USERGROUPS_ENAB yes\n",
    "etc/machine-id": "0123456789abcdef0123456789abcdef\n",
    "etc/ld.so.conf": f"{PYTHON}/lib\n",
    # The tests restart services faster than systemd's default rate limit allows.
    "etc/systemd/system.conf": "[Manager]\nDefaultStartLimitIntervalSec=0\n",
    "etc/systemd/system/sysinit.target": "[Unit]\nDefaultDependencies=no\nWants=systemd-journald.service\n",
    "etc/systemd/system/multi-user.target": "[Unit]\nRequires=sysinit.target\nAllowIsolate=yes\n",
    "tools/scp": '#!/bin/bash\nto=${@: -1}\ncp "${@:1:$#-1}" "/machines/${to%%:*}${to#*:}"\n',
}


def own_cgroup() -> Path | None:
    """Return this process's control group of version 2; each systemd gets a new one below it."""
    mounts = [line.split()[1] for line in Path("/proc/mounts").read_text().splitlines() if " cgroup2 " in line]
    own = [line[3:] for line in Path("/proc/self/cgroup").read_text().splitlines() if line.startswith("0::")]
    return Path(mounts[0] + own[0]) if mounts and own else None


def what_is_missing() -> str:
    """Return why this host cannot run machines; empty if it can."""
    for program in ("/lib/systemd/systemd", "unshare", "nsenter", "setpriv", "ip", "script", "curl"):
        if shutil.which(program) is None:
            return f"{program} is not installed"
    cgroup = own_cgroup()
    if cgroup is None or not os.access(cgroup, os.W_OK):
        return "no control group can be made; run as root"
    return subprocess.run(["unshare", *NAMESPACES, "--fork", "true"], capture_output=True, text=True).stderr


@cache
def wheels() -> Path:
    """Return a folder with all that the guides install; the first call downloads it."""
    settings = tomllib.loads((ROOT / "pyproject.toml").read_text())
    project = settings["project"]
    wanted = settings["build-system"]["requires"] + project["dependencies"]
    for extra in ("frameworks", "template", "dns"):
        wanted += project["optional-dependencies"][extra]
    folder = CACHE / f"wheels-{hashlib.sha256(repr([sys.version, wanted]).encode()).hexdigest()[:12]}"
    if not (folder / "complete").exists():
        folder.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=CACHE) as scratch:
            subprocess.run([sys.executable, "-m", "pip", "wheel", "-q", "--wheel-dir", scratch, *wanted], check=True)
            for wheel in Path(scratch).iterdir():
                wheel.replace(folder / wheel.name)
        (folder / "complete").touch()
    return folder


def copy_checkout(folder: Path) -> None:
    """Put what a reader needs of the project into a folder."""
    for package in ("kvserver", "recipes", "examples"):
        shutil.copytree(ROOT / package, folder / package, ignore=shutil.ignore_patterns("__pycache__", "join.token"))
    for file in filter(Path.is_file, ROOT.glob("[!.]*")):
        shutil.copy(file, folder)
    # The build needs this folder, because the package includes one of its pages.
    shutil.copytree(ROOT / "docs" / "reference", folder / "docs" / "reference")


class Machine:
    """A running container, which ends with ``stack``."""

    def __init__(self, name: str, folder: Path, stack: ExitStack) -> None:
        self.name, self.address = name, ADDRESSES[name]
        self.root = folder / self.address
        self._furnish()
        stack.callback(shutil.rmtree, self.root)
        lent = {wheels(): "/wheels", newest().directory: "/usr/local/etcd", folder: "/machines"}
        if PYTHON != "/usr":
            lent[Path(sys.base_prefix)] = PYTHON
        pairs = [f"{folder}:{place}" for folder, place in lent.items()]
        cgroup = own_cgroup()
        assert cgroup is not None, what_is_missing()
        self.pid = boot(stack, [Path(__file__).with_name("boot.sh"), self.root, name, *pairs], [cgroup])
        self.until("systemctl is-active systemd-journald")
        self.run("mount -o remount,bind,rw /machines")

    def _furnish(self) -> None:
        for folder in ("usr", "proc", "sys", "dev", "run", "mnt", "opt", "root", "tmp", "var/tmp", "var/lib"):
            (self.root / folder).mkdir(parents=True)
        for link in ("bin", "sbin", "lib", "lib64"):
            (self.root / link).symlink_to(f"usr/{link}")
        for name, text in FILES.items():
            self.write(name, text)
        (self.root / "tools/scp").chmod(0o755)
        shutil.copytree("/etc/alternatives", self.root / "etc/alternatives", symlinks=True)
        for unit in ("systemd-journald.service", "systemd-journald.socket", "systemd-journald-dev-log.socket"):
            shutil.copy(f"/lib/systemd/system/{unit}", self.root / "etc/systemd/system")
        copy_checkout(self.root / CHECKOUT[1:])

    def write(self, path: str, text: str) -> None:
        """Make a file; the path begins at the machine's root."""
        file = self.root / path.lstrip("/")
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)

    def attempt(self, script: str) -> subprocess.CompletedProcess[str]:
        """Run a script as root until a command fails; return how it ended. Its exports stay, as in a terminal."""
        script = f"cd; touch .exports; . ./.exports; set -eo pipefail\n{script}\nexport -p > ~/.exports"
        return subprocess.run(
            [*inside(self.pid), "bash", "-c", script],
            env=ENVIRONMENT,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=SECONDS_MAX,
        )

    def run(self, script: str) -> str:
        """Run a script that has to succeed; return what it printed."""
        done = self.attempt(script)
        assert done.returncode == 0, f"on {self.name}:\n{script}\n{done.stdout}"
        return done.stdout

    def until(self, script: str) -> str:
        """Repeat a script until it succeeds; return what it printed then."""
        deadline = time.monotonic() + SECONDS_MAX / 4
        while (done := self.attempt(script)).returncode:
            assert time.monotonic() < deadline, f"on {self.name}:\n{script}\n{done.stdout}"
            time.sleep(0.1)
        return done.stdout


class Site:
    """A workstation, and machines on its network that boot when they are first asked for.

    Args:
        folder: Where their roots are.
        stack: Ends them.
        installed: Folders that each machine has from the beginning, by their place there.
    """

    def __init__(self, folder: Path, stack: ExitStack, installed: Mapping[str, Path]) -> None:
        self._folder, self._stack, self._installed = folder, stack, installed
        self.machines: dict[str, Machine] = {}

    def __getitem__(self, name: str) -> Machine:
        if name not in self.machines:
            machine = self.machines[name] = Machine(name, self._folder, self._stack)
            for place, source in self._installed.items():
                shutil.copytree(source, machine.root / place[1:], symlinks=True, copy_function=os.link)
            self._connect(machine)
        return self.machines[name]

    def _connect(self, machine: Machine) -> None:
        if machine.name == WORKSTATION:
            machine.run("ip link add name eth0 address 02:00:00:00:00:01 type bridge")
        else:
            cable = f"ip link add name {machine.name} up master eth0 type veth peer name eth0 netns {machine.pid}"
            subprocess.run(["nsenter", f"--target={self[WORKSTATION].pid}", "--net", *cable.split()], check=True)
        machine.run(f"ip address add {machine.address}/24 dev eth0; ip link set eth0 up; ip link set lo up")
