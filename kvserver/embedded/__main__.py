"""``python -m kvserver.embedded DIRECTORY``: detaches from the client that started it, and runs the server.

Only clients run it. Standard input is the server's lock. Standard output and error are a pipe to that client, which
gets the cause of a failed start, even if the disk is full, and otherwise nothing.
"""

from __future__ import annotations

import os
import signal
import sys
from contextlib import suppress

from kvserver.system.embedded_files import PROCESS_NAME, EmbeddedFiles
from kvserver.system.file_lock import is_at

_DESCRIPTORS_MAX = 1 << 16
"""How many descriptors are closed if the open ones cannot be listed. The process's limit may be infinite."""


def _highest_descriptor() -> int:
    # Linux lists a process's open descriptors in the first directory, and macOS in the second.
    for directory in ("/proc/self/fd", "/dev/fd"):
        with suppress(OSError):
            return max(map(int, os.listdir(directory)))
    return _DESCRIPTORS_MAX


def _detach() -> None:
    """Leave the client's session, and close the sockets and pipes that it passed on."""
    if sys.platform == "win32":
        # On Windows, the flags that the client passed to CreateProcess have already detached this process.
        return
    os.setsid()
    # The client started this process with SIGINT blocked. Ignoring the signal for a moment discards any pending Ctrl-C
    # that was meant for the client.
    signal.signal(signal.SIGINT, signal.signal(signal.SIGINT, signal.SIG_IGN))
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGINT])
    os.umask(0o077)
    os.closerange(3, _highest_descriptor() + 1)
    # Set the process name that `ps` shows. Only Linux has this file.
    with suppress(OSError), open("/proc/self/comm", "w") as name:
        name.write(PROCESS_NAME)
    # As a child of init, the server is out of reach of the client's wait() and of tools that kill its process tree.
    if os.fork():
        os._exit(0)


def main() -> int:
    """Run the server; return the exit code."""
    if len(sys.argv) != 2 or not is_at(0, EmbeddedFiles(sys.argv[1]).server_lock):
        sys.exit("this program is started by the clients of an embedded:PATH endpoint")
    _detach()
    from kvserver.system.runtime import tune_interpreter

    tune_interpreter()
    from kvserver.embedded.lifecycle import run

    return run(EmbeddedFiles(sys.argv[1]))


if __name__ == "__main__":
    code = main()
    # Skip the interpreter's shutdown, because the next server may be waiting for this process to release its lock.
    os._exit(code)
