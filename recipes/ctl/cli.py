"""``kvctl``'s entry point: sets up the process and its streams, and hands the command line to ``dispatch``.

``main`` can be called in-process with custom streams and environment; it changes no global state.

PID 1 loses every signal until ``fork_if_init`` has run, so this module imports as little as possible before that.
"""

from __future__ import annotations

import errno
import os
import signal
import sys
from collections.abc import Mapping, Sequence
from typing import BinaryIO

from recipes.ctl.core.startup import defer_gc, fork_if_init, restore_locale

EXIT_BY_SIGINT = 130
EXIT_BY_SIGPIPE = 141


def main(
    argv: Sequence[str] | None = None,
    stdin: BinaryIO | None = None,
    stdout: BinaryIO | None = None,
    stderr: BinaryIO | None = None,
    environ: Mapping[str, str] | None = None,
) -> int:
    """Run one command line. Without ``argv``, run as the process's main program and never return.

    Args:
        argv: The arguments, without the program name. Defaults to the process's, as do the other parameters.
        stdin: Binary standard input.
        stdout: Standard output.
        stderr: Standard error.
        environ: Environment variables.

    Returns:
        The exit code.
    """
    if argv is None:
        fork_if_init()
        defer_gc()
        restore_locale()
    arguments = list(sys.argv[1:] if argv is None else argv)
    try:
        from recipes._runtime.environment import absolute_endpoints
        from recipes.ctl.core.invocation import system_streams
        from recipes.ctl.dispatch import run

        # Update os.environ itself, because an application that kvctl imports, and its child processes, read the
        # endpoints there.
        if argv is None:
            os.environ.update(absolute_endpoints(os.environ))
        own = system_streams() if stdin is None or stdout is None or stderr is None else (stdin, stdout, stderr)
        streams = (stdin or own[0], stdout or own[1], stderr or own[2])
        code = run(arguments, streams, os.environ if environ is None else environ)
        streams[1].flush()
    except OSError as error:
        if not _is_broken_pipe(error):
            raise
        if stdout is None:
            # The reader has exited. Redirect stdout so that the interpreter's final flush does not fail.
            os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        code = EXIT_BY_SIGPIPE
    except KeyboardInterrupt:
        if argv is None and sys.platform != "win32":
            # Re-raise the signal, so that a calling shell script stops too.
            signal.signal(signal.SIGINT, signal.SIG_DFL)
            os.kill(os.getpid(), signal.SIGINT)
        code = EXIT_BY_SIGINT
    if argv is None:
        # Exit immediately, now that all output is flushed. A normal interpreter shutdown takes longer than a `kvctl
        # get`, and fails on the thread that reads stdin for an interactive watch. Convert the exit code to a signed
        # 32-bit integer for os._exit, because Windows exit codes are unsigned.
        os._exit(code if code < 2**31 else code - 2**32)
    return code


def _is_broken_pipe(error: OSError) -> bool:
    """Return whether the error is a broken pipe, which the Windows C library reports as ``EINVAL``."""
    if sys.platform == "win32" and (error.errno, error.winerror, error.filename) == (errno.EINVAL, None, None):
        return True
    return isinstance(error, BrokenPipeError)
