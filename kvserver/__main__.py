"""Entry point of ``kvserver`` and ``python -m kvserver``. Sets up Ctrl-C handling before importing the CLI."""

from __future__ import annotations

import signal
import sys


def main() -> int:
    """Run the command with the process's arguments; return the exit code."""
    # Imports take a moment. Until a node is running there is nothing to clean up, so Ctrl-C just kills the process.
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    from kvserver.system.runtime import tune_interpreter

    tune_interpreter()
    from kvserver.cli import main as run

    return run()


if __name__ == "__main__":
    sys.exit(main())
