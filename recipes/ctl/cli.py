"""``kvctl``'s entry point: finds the command, parses its flags, runs it and maps the outcome to an exit code.

``main`` can be called in-process with custom streams and environment; it changes no global state.
"""

from __future__ import annotations

import errno
import gc
import os
import signal
import sys
from collections.abc import Callable, Mapping, Sequence
from typing import BinaryIO

from kvserver.system.bounded_input import InputTooLargeError
from kvserver.system.textfile import readable
from recipes.ctl.core.commands import Command, UnknownCommandError
from recipes.ctl.core.exit_codes import EXIT_BAD_CONNECTION, EXIT_ERROR, EXIT_SUCCESS, CommandError, bad_args
from recipes.ctl.core.flags import FlagError
from recipes.ctl.core.invocation import Invocation, system_environ, system_streams
from recipes.ctl.core.startup import fork_if_init, restore_locale
from recipes.ctl.tree import build

EXIT_BY_SIGINT = 130
EXIT_BY_SIGPIPE = 141

YOUNG_OBJECTS = 50_000
"""GC threshold while a command is being imported: imports create many objects but no garbage."""

_GC_THRESHOLDS = gc.get_threshold()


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
        gc.set_threshold(YOUNG_OBJECTS)
        fork_if_init()
        restore_locale()
    arguments = list(sys.argv[1:] if argv is None else argv)
    own = system_streams() if stdin is None or stdout is None or stderr is None else (stdin, stdout, stderr)
    streams = (stdin or own[0], stdout or own[1], stderr or own[2])
    try:
        code = _run(arguments, streams, system_environ() if environ is None else environ)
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
        # All output is flushed. Skip interpreter shutdown: it takes longer than a get, and fails on the thread that
        # reads stdin for an interactive watch.
        os._exit(code if code < 2**31 else code - 2**32)  # exit codes are unsigned on Windows
    return code


def _is_broken_pipe(error: OSError) -> bool:
    """Return whether the error is a broken pipe, which the Windows C library reports as ``EINVAL``."""
    if sys.platform == "win32" and (error.errno, error.winerror, error.filename) == (errno.EINVAL, None, None):
        return True
    return isinstance(error, BrokenPipeError)


def _run(arguments: list[str], streams: tuple[BinaryIO, BinaryIO, BinaryIO], environ: Mapping[str, str]) -> int:
    root = build()
    stdout, stderr = streams[1], streams[2]
    try:
        command, rest = root.find(arguments)
    except UnknownCommandError as error:
        _say(stderr, f"Error: {error}\nRun '{root.name} --help' for usage.\n")
        return EXIT_ERROR
    flags = command.flag_set()
    try:
        words = flags.parse(rest)
    except FlagError as error:
        from recipes.ctl.core.usage import usage

        _say(stderr, f"Error: {error}\n{usage(command)}\n")
        return EXIT_ERROR
    if flags.on("help") or not command.run:
        _show_help(stdout, command)
        return EXIT_SUCCESS
    bare = not words and flags.given.isdisjoint(flag.name for flag in command.flags)
    if bare and command.bare_is_name and command.parent is not None:
        if stderr.isatty():
            _say(stderr, f'"{command.name}" is treated as a name. Usage of the subcommand: {command.use_line}\n')
        command, words = command.parent, [command.name]
    invocation = Invocation(command, flags, words, arguments, streams, environ)
    try:
        try:
            _load(command.run)(invocation)
        except InputTooLargeError as error:
            raise bad_args(str(error)) from None
        except (UnicodeEncodeError, TypeError) as error:  # from protobuf and orjson; the text may be a password
            if "surrogates not allowed" not in str(error):
                raise
            raise bad_args("an argument is not UTF-8: check its encoding; keys and values may be any bytes") from None
    except CommandError as error:
        stdout.flush()
        if error.text is not None:
            _say(stderr, readable(f"Error: {error.text}\n", keep="\n\t"))
        if invocation.missing_permission and stderr.isatty():  # scripts must see only etcdctl's output
            _say(stderr, f"{invocation.missing_permission}\n")
        elif error.code in (EXIT_ERROR, EXIT_BAD_CONNECTION) and stderr.isatty():
            from kvserver.errors import SEE_TROUBLESHOOTING

            _say(stderr, f"{SEE_TROUBLESHOOTING}\n")
        return error.code
    finally:
        invocation.close()
    return EXIT_SUCCESS


def _load(name: str) -> Callable[[Invocation], None]:
    from importlib import import_module

    module, _, function = name.partition(":")
    run: Callable[[Invocation], None] = getattr(import_module(module), function)
    if gc.get_threshold()[0] == YOUNG_OBJECTS:  # restore normal GC: a command may run for months
        gc.freeze()
        gc.set_threshold(*_GC_THRESHOLDS)
    return run


def _show_help(stdout: BinaryIO, command: Command) -> None:
    from recipes.ctl.core.usage import help_text

    stdout.write(help_text(command).encode())
    stdout.flush()


def _say(stderr: BinaryIO, text: str) -> None:
    stderr.write(text.encode("utf-8", "surrogateescape"))
    stderr.flush()


def help_command(invocation: Invocation) -> None:
    """``help [command]``."""
    root = invocation.command.root
    try:
        command, _ = root.find(invocation.words)
    except UnknownCommandError:
        from recipes.ctl.core.usage import usage

        topics = " ".join(f"`{word}`" for word in invocation.words)
        invocation.eprint(f"Unknown help topic [{topics}]\n{usage(root).rstrip()}")
        return
    _show_help(invocation.stdout, command)


def options_command(invocation: Invocation) -> None:
    """``options``: print the global flags."""
    from recipes.ctl.core.usage import flag_lines

    invocation.line("The following options can be passed to any command:\n")
    for line in flag_lines(sorted(invocation.command.root.shared, key=lambda flag: flag.name)):
        invocation.line(line)
