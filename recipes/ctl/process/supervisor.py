"""The supervisor: starts a command's programs, forwards signals and handles the watchdog's reports."""

from __future__ import annotations

import asyncio
import errno
import itertools
import os
import signal
import threading
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import ExitStack
from typing import TYPE_CHECKING, Self, TypedDict, TypeVar, Unpack

from recipes._runtime.lifecycle import first_of
from recipes.ctl.core.arguments import stop_signal_of
from recipes.ctl.core.exit_codes import CommandError
from recipes.ctl.core.invocation import Invocation
from recipes.ctl.core.programs import descriptor_of
from recipes.ctl.process.child import EXIT_BY_SIGNAL, EXIT_KVCTL_FAILED, Child, ProgramExit, ProgramStartError
from recipes.ctl.process.job_control import JobControl
from recipes.ctl.process.messages import Message
from recipes.ctl.process.streams import OutputRelay, input_from
from recipes.ctl.process.system import ProcessTree, WatchdogLink

if TYPE_CHECKING:
    from recipes.locks.fencing import Held

T = TypeVar("T")

SIGHUP = 1
SIGQUIT = 3
"""These signal numbers are the same on all POSIX systems. Windows has neither signal."""

TOKEN_VARIABLE = "KVCTL_FENCING_TOKEN"

KILL_AFTER_SECONDS = 30.0
"""Grace period between SIGTERM and SIGKILL, unless the program's lease expires sooner."""


class ProgramOptions(TypedDict, total=False):
    """Options for running a program.

    Attributes:
        environ: Variables added to kvctl's environment.
        stdin: The program's input. Defaults to kvctl's standard input.
        held: The lock or claim that the program must not outlive. Its token is passed in ``KVCTL_FENCING_TOKEN``.
        tail_bytes: How much trailing output to keep.
        kill_after: Seconds between SIGTERM and SIGKILL.
        quiet: Run it as a helper, such as a check: signals are not forwarded, and output goes only to the tail.
        leaves_children: Let its children keep running if it exits on its own.
        awaits_children: Treat it as running until its background processes have exited.
    """

    environ: Mapping[str, str]
    stdin: bytes
    held: Held | None
    tail_bytes: int
    kill_after: float
    quiet: bool
    leaves_children: bool
    awaits_children: bool


class StoppedBySignalError(CommandError):
    """A signal interrupted the wait."""

    def __init__(self, number: int) -> None:
        super().__init__(EXIT_BY_SIGNAL + number, None)


class ProgramSupervisor:
    """Runs programs and forwards kvctl's signals to them. All programs have exited when the context exits.

    Args:
        invocation: Provides the streams and the environment.
        drains: If true, the first stop request other than Ctrl-C only sets ``stopping``, so that the command can drain
            before it stops the programs.
        link: A prestarted watchdog. By default, one is started with the first program.

    Attributes:
        stopping: Set when kvctl is shutting down. No program starts after that.
        stop_signal: The last signal that requested shutdown.
    """

    def __init__(self, invocation: Invocation, *, drains: bool = False, link: WatchdogLink | None = None) -> None:
        self.stopping = asyncio.Event()
        self.stop_signal = 0
        self._invocation = invocation
        self._environ = _encoded(invocation.environ)
        self._drains = drains
        self._program_signal = stop_signal_of(invocation)
        self._stop_signals = {self._program_signal, SIGQUIT} if self._program_signal else set()
        self._link = link
        self._listener: threading.Thread | None = None
        self._children: dict[int, Child] = {}
        self._numbers = itertools.count()
        self._failure: CommandError | None = None

    async def __aenter__(self) -> Self:
        self._job = JobControl(self._forward, self._asked_to_stop, self._stop_signals)
        return self

    def stop_at(self, *numbers: int) -> None:
        """Treat these signals as requests to stop instead of forwarding them; for commands that run short jobs."""
        self._stop_signals.update(numbers)

    def stop_relaying(self) -> None:
        """Stop forwarding SIGHUP, Ctrl-Z and similar signals, for a program that this supervisor does not run."""
        self._job.stop_relaying()

    async def __aexit__(self, *failure: object) -> None:
        self.stopping.set()
        try:
            await asyncio.gather(*(child.close() for child in self._children.values()), return_exceptions=True)
        finally:
            self._job.close()
            if self._link is not None:
                self._link.kill()
                if self._listener is not None:
                    self._listener.join()
                self._link.close()
        if self._failure is not None:
            raise self._failure

    async def run(self, arguments: Sequence[str], **options: Unpack[ProgramOptions]) -> ProgramExit:
        """Run a program and return its exit status. Cancellation stops the program and propagates once it has exited.

        Raises:
            CommandError: See :meth:`start`.
        """
        child = await self.start(arguments, **options)
        try:
            return await child.wait()
        finally:
            await child.close()

    async def start(self, arguments: Sequence[str], **options: Unpack[ProgramOptions]) -> Child:
        """Start a program without a shell and return it. If a lease renewal is long overdue, wait for it first.

        Raises:
            ProgramStartError: The program is missing or not executable.
            CommandError: The watchdog died, or the system is out of processes or descriptors.
        """
        number = next(self._numbers)
        output = OutputRelay(options.get("tail_bytes", 0))
        child = Child(arguments[0], number, self._send, options.get("held"), output)
        child.quiet = options.get("quiet", False)
        await child.wait_for_renewal(self.stopping)
        if self._failure is not None:
            raise self._failure
        if self.stopping.is_set() and not child.quiet:
            child.stopped = True
            child.finish(-signal.SIGTERM)
            return child
        words, environ = self._command_line(arguments, options)
        ending = (
            self._program_signal if self._program_signal and not child.quiet else int(signal.SIGTERM),
            float(options.get("kill_after", KILL_AFTER_SECONDS)),
            options.get("leaves_children", False),
            options.get("awaits_children", False),
        )
        try:
            with ExitStack() as opened:
                streams = self._streams(options, output, opened)
                child.interactive = os.isatty(streams[0]) and os.isatty(streams[1])
                self._send(("start", number, words, environ, *child.lease(), ending), streams)
        except OSError as error:
            raise CommandError(EXIT_KVCTL_FAILED, f"cannot start {child.name!r}: {error}") from None
        self._children[number] = child
        child.follow_lease()
        try:
            await child.started.wait()
        except asyncio.CancelledError:
            await child.close()
            raise
        if not child.pid:
            # The program did not start, and `wait` raises the reason.
            await child.wait()
        return child

    async def unless_stopped(self, step: Awaitable[T]) -> T:
        """Return the result of ``step``, cancelling it if kvctl shuts down first.

        Raises:
            StoppedBySignalError: The step was cancelled.
        """
        task = asyncio.ensure_future(step)
        await first_of(task, self.stopping.wait())
        if task.cancelled():
            raise StoppedBySignalError(self.stop_signal)
        return task.result()

    def _command_line(
        self, arguments: Sequence[str], options: ProgramOptions
    ) -> tuple[list[bytes], dict[bytes, bytes]]:
        """Return the arguments and environment, encoded for the operating system."""
        words = [os.fsencode(word) for word in arguments]
        added = _encoded(options.get("environ", {}))
        if (held := options.get("held")) is not None:
            added[TOKEN_VARIABLE.encode()] = b"%d" % held.fencing_token
        if not words[0]:
            raise ProgramStartError("", errno.ENOENT)
        if b"\0" in b"".join((*words, *added, *added.values())) or any(b"=" in name for name in added):
            raise ProgramStartError(arguments[0], errno.EINVAL)
        return words, self._environ | added

    def _streams(self, options: ProgramOptions, output: OutputRelay, opened: ExitStack) -> tuple[int, int, int]:
        """Return the descriptors for a program's stdin, stdout and stderr."""
        invocation = self._invocation
        quiet = options.get("quiet", False)
        stdin = None if quiet or "stdin" in options else descriptor_of(invocation.stdin)
        if stdin is None:
            stdin = input_from(options.get("stdin", b""), opened)
        stdout = output.output_to(None if quiet else invocation.stdout, opened)
        return stdin, stdout, stdout if quiet else output.output_to(invocation.stderr, opened)

    # The methods below handle signals.

    def _programs(self) -> list[Child]:
        return [child for child in self._children.values() if not child.quiet]

    def _forward(self, number: int, to_group: bool) -> bool:
        programs = self._programs()
        for child in programs:
            child.send_signal(number, to_group)
        return bool(programs)

    def _asked_to_stop(self, number: int) -> None:
        if number == self._program_signal or (number == SIGQUIT and self._program_signal):
            number = signal.SIGTERM
        for child in self._programs():
            # On Ctrl-C, forward SIGINT but do not schedule a SIGKILL, because many programs handle SIGINT and keep
            # running.
            if number == signal.SIGINT:
                child.stopped = True
                child.send_signal(number, to_group=True)
                continue
            # Some container images use SIGQUIT as their stop signal. If kvctl gets it, stop the program with SIGQUIT
            # too.
            if number == SIGQUIT:
                child.stop_signal = SIGQUIT
            if not self._drains or self.stopping.is_set():
                child.stop()
        self.stop_signal = number
        self.stopping.set()

    # The methods below communicate with the watchdog.

    def _send(self, order: Message, descriptors: tuple[int, ...] = ()) -> None:
        if self._link is None:
            self._link = WatchdogLink()
        if self._listener is None:
            arguments = (self._link, asyncio.get_running_loop().call_soon_threadsafe)
            self._listener = threading.Thread(target=self._listen, args=arguments, name="kvctl-watchdog", daemon=True)
            self._listener.start()
        self._link.send(order, descriptors)

    def _listen(self, link: WatchdogLink, on_loop: Callable[..., object]) -> None:
        while (reports := link.receive()) is not None:
            for report in reports:
                on_loop(self._take, report)
        on_loop(self._watchdog_ended)

    def _take(self, report: Message) -> None:
        match report:
            case "started", int(number), int(pid):
                child = self._children[number]
                child.pid = pid
                self._job.started(pid, child.interactive)
                child.started.set()
            case "failed", int(number), int(reason):
                child = self._children.pop(number)
                child.finish(ProgramStartError(child.name, reason))
            case "suspended", int(number), int(cause) if not self._children[number].quiet:
                self._job.suspended(self._children[number].pid, cause)
            case "ended", int(number), int() | None as reported, bool(expired), bool(cut_off):
                child = self._children.pop(number)
                status = -signal.SIGTERM if reported is None else reported
                self._job.ended(child.pid, 0 if child.stopped else status)
                # An exit status of 0 hides that the program's background processes were stopped, so print a warning.
                if cut_off and status == 0 and not child.quiet:
                    self._invocation.eprint(
                        f"{child.name!r} exited before its background processes, so they were stopped: "
                        'end the script with "wait", or stop them in it'
                    )
                child.finish(status, expired, cut_off)

    def _watchdog_ended(self) -> None:
        self._failure = CommandError(EXIT_KVCTL_FAILED, "the watchdog process died, so its programs were killed")
        while self._children:
            _, child = self._children.popitem()
            if child.pid:
                ProcessTree(child.pid).kill()
                self._job.ended(child.pid, 0)
            child.finish(self._failure)
        self.stopping.set()


def _encoded(environ: Mapping[str, str]) -> dict[bytes, bytes]:
    return {os.fsencode(name): os.fsencode(value) for name, value in environ.items() if name}
