"""Finds the command, parses its flags, runs it and maps the outcome to an exit code."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import BinaryIO

from kvserver.system.bounded_input import InputTooLargeError
from kvserver.system.textfile import readable
from recipes.ctl.command_tree import build
from recipes.ctl.core.commands import Command, UnknownCommandError
from recipes.ctl.core.exit_codes import EXIT_BAD_CONNECTION, EXIT_ERROR, EXIT_SUCCESS, CommandError, bad_args
from recipes.ctl.core.flags import FlagError
from recipes.ctl.core.invocation import Invocation
from recipes.ctl.core.startup import resume_gc


def run(arguments: list[str], streams: tuple[BinaryIO, BinaryIO, BinaryIO], environ: Mapping[str, str]) -> int:
    """Run one command line, and return its exit code."""
    root = build()
    _, stdout, stderr = streams
    try:
        command, rest = root.find(arguments)
    except UnknownCommandError as error:
        _say(stderr, f"Error: {error}\nRun '{error.group} --help' for usage.\n")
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
        words = [command.name]
        command = command.parent
    invocation = Invocation(command, flags, words, arguments, streams, environ)
    try:
        try:
            _load(command.run)(invocation)
        except InputTooLargeError as error:
            raise bad_args(str(error)) from None
        except (UnicodeEncodeError, TypeError) as error:
            # Turn the error that protobuf or orjson raises for text that is not UTF-8 into a usage error, and re-raise
            # any other error. The usage error does not quote the text, because the text may be a password.
            if "surrogates not allowed" not in str(error):
                raise
            raise bad_args("an argument is not UTF-8: check its encoding; keys and values may be any bytes") from None
    except CommandError as error:
        stdout.flush()
        if error.text is not None:
            for line in (f"Error: {error.text}", *error.more):
                _say(stderr, readable(line, keep="\t") + "\n")
        # Print hints only on a terminal, because scripts must see the same output as from etcdctl.
        if invocation.missing_permission and stderr.isatty():
            _say(stderr, f"{readable(invocation.missing_permission)}\n")
        elif error.code in (EXIT_ERROR, EXIT_BAD_CONNECTION) and stderr.isatty():
            _advise(stderr, error.text, has_reached_server=invocation.has_reached_server)
        return error.code
    finally:
        invocation.close()
    return EXIT_SUCCESS


def _advise(stderr: BinaryIO, text: str | None, *, has_reached_server: bool) -> None:
    """Print advice for an error, or a pointer to the manual.

    ``text`` is the error's message, or None if the command has printed its own errors.
    """
    from kvserver._manual import is_listed, pointer
    from recipes._runtime.error_classification import NO_LEADER_TEXT
    from recipes.ctl.core.transport import DEADLINE_TEXT
    from recipes.errors import NO_LEADER_ADVICE

    if text is not None and text.endswith(NO_LEADER_TEXT):
        _say(stderr, f"{NO_LEADER_ADVICE}\n")
    # If no server was reached, a warning has already given the cause of the timeout.
    if text is not None and text.endswith(DEADLINE_TEXT) and has_reached_server:
        _say(
            stderr,
            "The cluster did not respond in time, and may have lost its quorum. Run 'kvctl endpoint status'. If there "
            "is no leader, start the members that are down; otherwise raise --command-timeout.\n",
        )
    if text is None or (is_listed(text) and "did you mean" not in text.lower()):
        _say(stderr, f"{pointer()}\n")


def _load(name: str) -> Callable[[Invocation], None]:
    from importlib import import_module

    module, _, function = name.partition(":")
    command: Callable[[Invocation], None] = getattr(import_module(module), function)
    resume_gc()
    return command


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
        invocation.eprint(f"Unknown help topic [{topics}]")
        _say(invocation.stderr, f"{usage(root).rstrip()}\n")
        return
    _show_help(invocation.stdout, command)


def options_command(invocation: Invocation) -> None:
    """``options``: print the global flags."""
    from recipes.ctl.core.usage import flag_lines

    invocation.lines("Every command accepts these flags:\n")
    for line in flag_lines(sorted(invocation.command.root.shared, key=lambda flag: flag.name)):
        invocation.line(line)
