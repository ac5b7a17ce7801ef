"""One run of a command: its arguments, flags, streams and environment, and what is made of them when asked.

A command gets an :class:`Invocation`, reads what it needs, prints through :meth:`Invocation.printer`, and ends early by
raising :class:`~recipes.ctl.core.exit_codes.CommandError`. The connection and the printer are made when first asked
for: wrong arguments are found before wrong settings, and those before a server is missed, in etcdctl's order.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, nullcontext, redirect_stderr
from typing import TYPE_CHECKING, BinaryIO

from kvserver.system.bounded_input import read_line
from recipes._base.environment import variables_of
from recipes.ctl.core.commands import Command
from recipes.ctl.core.exit_codes import EXIT_BAD_FEATURE, EXIT_ERROR, CommandError
from recipes.ctl.core.flags import FlagError, FlagSet
from recipes.ctl.core.gotext import raw

if TYPE_CHECKING:
    from recipes.ctl.core.log import BackgroundLog
    from recipes.ctl.core.printers.base import Printer
    from recipes.ctl.core.programs import Program
    from recipes.ctl.core.transport import Client


class Invocation:
    """A command with everything that it works on.

    Args:
        command: The command.
        flags: Its flags, parsed.
        words: The arguments that are not flags.
        arguments: The whole command line, for ``watch``, which looks for ``--`` in it.
        streams: Standard input, output and error, as bytes.
        environ: Environment variables.
    """

    def __init__(
        self,
        command: Command,
        flags: FlagSet,
        words: list[str],
        arguments: list[str],
        streams: tuple[BinaryIO, BinaryIO, BinaryIO],
        environ: Mapping[str, str],
    ) -> None:
        self.command = command
        self.flags = flags
        self.words = words
        self.arguments = arguments
        self.stdin, self.stdout, self.stderr = streams
        self.environ = environ
        self._client: Client | None = None
        self._printer: Printer | None = None
        self._log: BackgroundLog | None = None
        self._environment_read = False
        if flags.has("namespace") and "namespace" not in flags.given and environ.get("KVCTL_NAMESPACE"):
            flags.set("namespace", environ["KVCTL_NAMESPACE"])

    @property
    def args(self) -> list[bytes]:
        """The arguments as bytes."""
        return [raw(word) for word in self.words]

    # output

    def write(self, text: str | bytes) -> None:
        """Print on standard output."""
        self.stdout.write(raw(text) if isinstance(text, str) else text)

    def line(self, text: str | bytes) -> None:
        """Print a line on standard output."""
        self.write(text)
        self.stdout.write(b"\n")

    def complain(self, text: str) -> None:
        """Print a line on standard error."""
        if (log := self._log) is not None:
            log.write(text + "\n")
            return
        self.stdout.flush()
        self.stderr.write(raw(text) + b"\n")
        self.stderr.flush()

    @contextmanager
    def background_log(self) -> Iterator[None]:
        """Keep :meth:`complain`, logging and warnings from blocking in the body; for every long-running command."""
        from recipes.ctl.core.log import BackgroundLog

        is_own = self.stderr is getattr(sys.stderr, "buffer", None)
        with BackgroundLog(self.stderr) as log, redirect_stderr(log) if is_own else nullcontext():
            self._log = log
            try:
                yield
            finally:
                self._log = None

    def printer(self) -> Printer:
        """Return the printer of ``--write-out``.

        Raises:
            CommandError: there is no such format.
        """
        if self._printer is None:
            self.read_environment()
            from recipes.ctl.core.printers import make_printer

            printer = make_printer(self.flags.text("write-out"), self.stdout, hex_output=self.flags.on("hex"))
            if printer is None:
                raise CommandError(EXIT_BAD_FEATURE, "unsupported output format")
            self._printer = printer
        return self._printer

    def ask_password(self, prompt: str) -> str:
        """Ask for a password: without echo on a terminal, as a line of standard input otherwise.

        The prompt goes to standard output.
        """
        if self.stdin is getattr(sys.stdin, "buffer", None) and sys.stdin.isatty():
            from getpass import getpass

            return getpass(prompt, sys.stdout)
        self.write(prompt)
        answer = read_line(self.stdin).rstrip(b"\n")
        self.line("")
        return answer.decode("utf-8", "surrogateescape")

    # connection

    def client(self) -> Client:
        """Return the client for the configured servers; it connects at its first call.

        Raises:
            CommandError: the settings make no sense, or the user is refused.
        """
        if self._client is None:
            self.read_environment()
            from recipes.ctl.core.settings import make_client

            self._client = make_client(self)
            self.printer()
            self._client.authenticate()
        return self._client

    @property
    def missing_right(self) -> str:
        """What the user lacked for the last call that was refused for want of a right; empty if none was."""
        return "" if self._client is None else self._client.missing_right

    @property
    def timeout(self) -> float:
        """``--command-timeout`` in seconds."""
        return self.flags.seconds("command-timeout")

    def read_environment(self) -> None:
        """Give global flags that were not on the command line their values from the environment, once.

        A value that does not fit its flag is ignored, as etcdctl does.

        Raises:
            CommandError: an ``ETCDCTL_`` variable and a flag name the same setting, which etcdctl refuses. With
                ``KVCTL_`` variables the flag just wins.
        """
        if self._environment_read:
            return
        self._environment_read = True
        given = set(self.flags.given)
        for flag in self.command.inherited_flags():
            for variable in variables_of(flag.name):
                text = self.environ.get(variable, "")
                if not text:
                    continue
                if flag.name in given:
                    if variable.startswith("ETCDCTL_"):
                        raise CommandError(
                            EXIT_ERROR,
                            f"conflicting environment variable {variable} is shadowed by corresponding "
                            "command-line flag (either unset environment variable or disable flag)",
                        )
                    break
                try:
                    self.flags.set(flag.name, text)
                except FlagError:
                    continue
                break

    def close(self) -> None:
        """Hang up."""
        if self._client is not None:
            self._client.close()

    # programs that commands start

    def start_program(self, arguments: list[str], environ: Mapping[str, str]) -> Program:
        """Start a program on our output streams.

        Raises:
            OSError: it cannot be started.
        """
        from recipes.ctl.core.programs import Program

        self.stdout.flush()
        return Program(arguments, {**self.environ, **environ}, self.stdout, self.stderr)


def system_streams() -> tuple[BinaryIO, BinaryIO, BinaryIO]:
    """Return the process's own streams. For a closed one the null device is opened, before a socket gets its number."""
    stdin, stdout, stderr = (
        open(os.devnull, "r+b") if stream is None else stream.buffer  # noqa: SIM115
        for stream in (sys.stdin, sys.stdout, sys.stderr)
    )
    return stdin, stdout, stderr


def system_environ() -> Mapping[str, str]:
    """Return the process's environment."""
    return os.environ
