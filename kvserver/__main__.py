"""Entry point of ``kvserver`` and ``python -m kvserver``. Sets up signal handling before importing the CLI."""

from __future__ import annotations

import os
import signal
import sys


def _exit_as_init(number: int, frame: object) -> None:
    is_server = len(sys.argv) == 1 or sys.argv[1].startswith("-")
    # A server exits with 0, because a signal is the normal way to stop it. An interrupted subcommand exits with a
    # failure code.
    os._exit(0 if is_server else 128 + number)


def main() -> int:
    """Run the command with the process's arguments; return the exit code."""
    # A signal may arrive during the slow imports. Until a node is running there is nothing to clean up, so the signal
    # just ends the process. PID 1, as in a container, needs explicit handlers for that, because the kernel discards a
    # signal to PID 1 that has no handler.
    if os.getpid() == 1:
        signal.signal(signal.SIGTERM, _exit_as_init)
        signal.signal(signal.SIGINT, _exit_as_init)
    else:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
    from kvserver.system.runtime import tune_interpreter

    tune_interpreter()
    from kvserver.cli import main as run

    return run()


if __name__ == "__main__":
    sys.exit(main())
