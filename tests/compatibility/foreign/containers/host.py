"""A host for containers, in namespaces of its own: its network leads nowhere, and its files are in one folder."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from tests.compatibility.foreign.build import require
from tests.compatibility.foreign.containers.programs import Programs
from tests.support.namespaces import boot, inside

CONTROLLERS = ("cpu", "cpuacct", "cpuset", "memory", "devices", "freezer", "blkio", "pids", "name=systemd")
SECONDS_MAX = 600

Steps = Mapping[str, Callable[[], str]]
"""The steps of a trial by their titles, in their order; each returns its outcome."""


def own_cgroups() -> dict[str, Path]:
    """Return this process's control groups of version 1, by the controllers of each hierarchy."""
    lines = (line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines())
    return {
        names: Path(f"/sys/fs/cgroup/{names.removeprefix('name=')}{path}")
        for _, names, path in lines
        if set(names.split(",")) & set(CONTROLLERS)
    }


@dataclass(frozen=True)
class Host:
    """A running host; ``folder`` has its files and logs, and is where commands run."""

    folder: Path
    pid: int
    environment: Mapping[str, str]

    def attempt(self, script: str) -> subprocess.CompletedProcess[str]:
        """Run a script until a command fails; return how it ended."""
        return subprocess.run(
            [*inside(self.pid), "--wd", "bash", "-eo", "pipefail", "-c", script],
            env=self.environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=SECONDS_MAX,
            check=False,
        )

    def run(self, script: str) -> str:
        """Run a script that has to succeed; return what it printed."""
        done = self.attempt(script)
        assert done.returncode == 0, f"{script}\n{done.stdout}{done.stderr}"
        return done.stdout


@contextmanager
def prepared(*needed: Programs) -> Iterator[Path]:
    """Install the programs, and give a folder for a host, which stays if the trial fails."""
    require("micromamba")
    if os.geteuid() or not shutil.which("apt-get") or "memory" not in own_cgroups():
        raise SystemExit("this needs root on Debian 12, with control groups of version 1")
    for programs in needed:
        programs.install()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    folder = Path(tempfile.mkdtemp(prefix="containers-"))
    print(f"If a step fails, logs and data stay in {folder}", flush=True)
    yield folder
    shutil.rmtree(folder)


@contextmanager
def booted(folder: Path, services: Path, environment: Mapping[str, str]) -> Iterator[Host]:
    """Run a host whose services a script starts. Its control groups are below those of this process."""
    with ExitStack() as stack:
        cgroups, log = own_cgroups(), stack.enter_context((folder / "boot.log").open("w"))
        script = [Path(__file__).with_name("boot.sh"), services, *cgroups]
        yield Host(folder, boot(stack, script, cgroups.values(), cwd=folder, env=environment, stderr=log), environment)


def voters_in(member_list: str) -> dict[str, str]:
    """Return the ids of the voters by name, from what ``kvctl member list`` has printed."""
    rows = (line.split(", ") for line in member_list.splitlines())
    return {row[2]: row[0] for row in rows if row[5] == "false"}


def take(steps: Steps) -> None:
    """Take the steps, and print the time and the outcome of each."""
    for title, step in steps.items():
        began = time.monotonic()
        outcome = step()
        print(f"  {title:<27}{time.monotonic() - began:6.1f} s  {outcome}", flush=True)
