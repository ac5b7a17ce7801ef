"""Entry point of ``kvserver`` and ``python -m kvserver``. Sets up signal handling before importing the CLI."""

from __future__ import annotations

import os
import signal
import sys


def _exit_as_init(number: int, frame: object) -> None:
    is_server = len(sys.argv) == 1 or sys.argv[1].startswith("-")
    os._exit(0 if is_server else 128 + number)  # a stopped server has succeeded; an interrupted subcommand has not


def main() -> int:
    """Run the command with the process's arguments; return the exit code."""
    # Imports take a moment. Until a node is running there is nothing to clean up, so a signal just ends the process.
    if os.getpid() == 1:  # the kernel discards the signals for which PID 1 has no handler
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
