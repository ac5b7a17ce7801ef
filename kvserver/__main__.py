"""``kvserver`` and ``python -m kvserver``: the command, loaded once Ctrl-C may come."""

from __future__ import annotations

import signal
import sys


def main() -> int:
    """Run the command with the process's arguments; return the exit code."""
    # Loading takes a moment. Until a node runs that has something to finish, Ctrl-C just ends the process.
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    from kvserver.system.runtime import tune_interpreter

    tune_interpreter()
    from kvserver.cli import main as run

    return run()


if __name__ == "__main__":
    sys.exit(main())
