"""Machines made of Linux namespaces and control groups, which end with the test. They need root."""

from __future__ import annotations

import os
import signal
import subprocess
import tempfile
from collections.abc import Iterable, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import IO

NAMESPACES = ("--mount", "--net", "--pid", "--uts", "--ipc")


def boot(
    stack: ExitStack,
    script: Sequence[str | Path],
    below: Iterable[Path],
    *,
    cwd: Path | None = None,
    env: Mapping[str, str] | None = None,
    stderr: IO[str] | None = None,
) -> int:
    """Run a shell script as process 1 of a new machine; return the id that it prints, its own outside, when it is up.

    Args:
        stack: ends the machine.
        script: the file and its arguments.
        below: control groups; the machine gets a new one below each.
        cwd: where the script runs.
        env: its variables.
        stderr: where its complaints go.
    """
    entering = "".join(f"echo $$ > '{_new_cgroup(stack, parent)}/cgroup.procs'; " for parent in below)
    command = ["sh", "-ec", entering + 'exec "$@"', "sh", "setpriv", "--pdeathsig=KILL"]
    command += ["unshare", *NAMESPACES, "--cgroup", "--kill-child", "sh", *map(str, script)]
    process = stack.enter_context(
        subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=stderr, cwd=cwd, env=env)
    )
    assert process.stdout is not None
    line = process.stdout.readline()
    assert line, f"{script[0]} ended before its machine was up"
    # Wait explicitly: after Ctrl-C, Popen does not wait, and a control group cannot be removed while it has processes.
    stack.callback(process.wait)
    stack.callback(os.kill, int(line), signal.SIGKILL)
    return int(line)


def inside(pid: int) -> list[str]:
    """Return the words before a command that is to run on a machine."""
    return ["nsenter", f"--target={pid}", *NAMESPACES]


def _new_cgroup(stack: ExitStack, parent: Path) -> Path:
    cgroup = Path(tempfile.mkdtemp(prefix="kvserver-test-", dir=parent))
    stack.callback(_remove, cgroup)
    # With cgroup v1, a new group has no CPUs or memory nodes until they are copied from its parent.
    if not (parent / "cgroup.controllers").exists():
        for name in ("cpuset.cpus", "cpuset.mems"):
            if (parent / name).exists():
                (cgroup / name).write_text((parent / name).read_text())
    return cgroup


def _remove(cgroup: Path) -> None:
    for folder, _, _ in os.walk(cgroup, topdown=False):
        os.rmdir(folder)
