"""Runs a command until it exits or standard input closes, and then kills all its descendants.

Campaigns start daemons and new sessions, which a signal to the process group would miss. As a subreaper, this process
inherits them. The pipe on standard input also closes if the runner is killed.
"""

from __future__ import annotations

import os
import select
import signal
import sys

from recipes.ctl.process.posix import _adopt_orphans, _process_table, changed_children

POLL_SECONDS = 0.05
RESET_SIGNALS = (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT)
"""Campaigns send these, but ``nohup`` and background jobs would make their processes ignore them."""


def kill_descendants() -> None:
    """Kill one generation at a time; the next one then becomes our children."""
    while children := [pid for pid, (parent, _) in _process_table().items() if parent == os.getpid()]:
        for pid in children:
            os.kill(pid, signal.SIGKILL)
        for pid in children:
            os.waitpid(pid, 0)


def supervise(command: list[str]) -> int:
    """Return the command's exit status, or 1 if it was stopped."""
    _adopt_orphans()
    no_input = (os.POSIX_SPAWN_OPEN, 0, os.devnull, os.O_RDONLY, 0)
    child = os.posix_spawnp(command[0], command, os.environ, file_actions=[no_input], setsigdef=RESET_SIGNALS)
    try:
        while not select.select([sys.stdin], [], [], POLL_SECONDS)[0]:
            for pid, status, _ in changed_children():
                if pid == child and status is not None:
                    return status
        return 1
    finally:
        kill_descendants()


if __name__ == "__main__":
    sys.exit(supervise(sys.argv[1:]))
