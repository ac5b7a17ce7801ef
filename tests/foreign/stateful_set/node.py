"""One node of Kubernetes, with kubelet, containerd, kube-proxy and CoreDNS, in namespaces of its own."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from tests import CACHE
from tests.foreign.control_plane.processes import KUBERNETES_VERSION

PROGRAMS = CACHE / f"kubernetes-node-{KUBERNETES_VERSION}"
DEBIAN = PROGRAMS / "debian"
PACKAGES = ("containerd", "runc", "containernetworking-plugins", "debootstrap", "nftables")
LIBRARIES = ("libnftables1", "libnftnl11", "libxtables12", "libjansson4", "libedit2")
CONTROLLERS = ("cpu", "cpuacct", "cpuset", "memory", "devices", "freezer", "blkio", "pids", "name=systemd")
NAMESPACES = ("--mount", "--net", "--pid", "--uts", "--ipc")
SECONDS_MAX = 600


def install() -> None:
    """Put the node's programs into the user's cache directory, unless they are there. No service is installed."""
    if (PROGRAMS / "complete").exists():
        return
    shutil.rmtree(PROGRAMS, ignore_errors=True)
    where = [f"--prefix={PROGRAMS}", "--override-channels", "--channel=conda-forge"]
    wanted = [f"kubernetes-{part}={KUBERNETES_VERSION}" for part in ("server", "client")]
    subprocess.run(["micromamba", "create", "-qy", *where, *wanted, "coredns"], check=True)
    with tempfile.TemporaryDirectory() as folder:
        os.chmod(folder, 0o777)  # apt downloads as a user of its own
        subprocess.run(["apt-get", "download", "-qq", *PACKAGES, *LIBRARIES], cwd=folder, check=True)
        for package in Path(folder).iterdir():
            subprocess.run(["dpkg", "-x", package, DEBIAN], check=True)
    (PROGRAMS / "complete").touch()


def own_cgroups() -> dict[str, Path]:
    """Return this process's control groups of version 1, by the controllers of each hierarchy."""
    lines = (line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines())
    return {
        names: Path(f"/sys/fs/cgroup/{names.removeprefix('name=')}{path}")
        for _, names, path in lines
        if set(names.split(",")) & set(CONTROLLERS)
    }


@dataclass(frozen=True)
class Node:
    """A running node; ``folder`` has its files and logs, and is where commands run."""

    folder: Path
    pid: int

    def attempt(self, script: str) -> subprocess.CompletedProcess[str]:
        """Run a script until a command fails; return how it ended."""
        command = ["nsenter", f"--target={self.pid}", *NAMESPACES, "--wd", "bash", "-eo", "pipefail", "-c", script]
        return subprocess.run(
            command,
            env=_environment(self.folder),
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


def _environment(folder: Path) -> dict[str, str]:
    """Return the variables of all programs; the caller's own may name a real cluster."""
    path = [Path(sys.executable).parent, DEBIAN / "usr/bin", DEBIAN / "usr/sbin", PROGRAMS / "bin"]
    return {
        "PATH": ":".join(map(str, [*path, "/usr/sbin", "/usr/bin"])),
        "LD_LIBRARY_PATH": str(DEBIAN / f"usr/lib/{os.uname().machine}-linux-gnu"),
        "HOME": str(folder),
        "KUBECONFIG": str(folder / "kubeconfig"),
    }


def _remove(cgroup: str) -> None:
    for folder, _, _ in os.walk(cgroup, topdown=False):
        os.rmdir(folder)


@contextmanager
def booted(folder: Path) -> Iterator[Node]:
    """Run a node in a folder that has ``image.tar``. Its control groups are below those of this process."""
    with ExitStack() as stack:
        cgroups, entering = own_cgroups(), ""
        for own in cgroups.values():
            cgroup = tempfile.mkdtemp(prefix="kvserver-node-", dir=own)
            stack.callback(_remove, cgroup)
            for name in ("cpuset.cpus", "cpuset.mems"):
                if (own / name).exists():
                    Path(cgroup, name).write_text((own / name).read_text())
            entering += f"echo $$ > '{cgroup}/cgroup.procs'; "
        command = ["sh", "-ec", entering + 'exec "$@"', "sh", "setpriv", "--pdeathsig=KILL"]
        command += ["unshare", *NAMESPACES, "--cgroup", "--kill-child", "sh", str(Path(__file__).with_name("boot.sh"))]
        command += [str(DEBIAN / "usr/lib/cni"), *cgroups]
        log, env = stack.enter_context((folder / "boot.log").open("w")), _environment(folder)
        process = stack.enter_context(
            subprocess.Popen(command, cwd=folder, env=env, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=log)
        )
        assert process.stdout is not None
        line = process.stdout.readline()
        assert line, f"the node did not start; see boot.log and log/ in {folder}"
        stack.callback(os.kill, int(line), signal.SIGKILL)
        yield Node(folder, int(line))
