"""kvctl's handle on a child program, and the program's exit status."""

from __future__ import annotations

import asyncio
import errno
import os
import signal
from collections.abc import Callable
from typing import TYPE_CHECKING, NamedTuple

from recipes.ctl.core.exit_codes import CommandError
from recipes.ctl.process.messages import Message
from recipes.ctl.process.streams import OutputRelay
from recipes.ctl.process.system import shared_time
from recipes.ctl.process.watchdog import TERM_SHARE

if TYPE_CHECKING:
    from recipes.locks.fencing import Held

EXIT_KVCTL_FAILED = 125
EXIT_NOT_EXECUTABLE = 126
EXIT_NOT_FOUND = 127
EXIT_BY_SIGNAL = 128
"""Base exit code for death by signal. The signal number is added, as in a shell."""

EXTENSIONS_PER_TTL = 20
"""How many times per TTL the lease deadline is sent to the watchdog."""

RENEWAL_POLL_SECONDS = 0.1
"""Poll interval while a program's start waits for a lease renewal."""


class ProgramStartError(CommandError):
    """A program could not be started. The exit code follows shell conventions.

    Attributes:
        reason: The operating system's error message.
    """

    def __init__(self, program: str, number: int) -> None:
        self.reason = os.strerror(number).lower()
        code = EXIT_NOT_FOUND if number == errno.ENOENT else EXIT_NOT_EXECUTABLE
        hint = ""
        # ENOENT for a file that exists means that the interpreter named in the file's shebang line is missing.
        lacks_interpreter = number == errno.ENOENT and os.sep in program and os.path.isfile(program)
        if number == errno.ENOEXEC or lacks_interpreter:
            hint = "; a script must start with a line such as #!/bin/sh, without BOM or CR"
        elif number == errno.ENOENT and " " in program:
            hint = "; no shell is used: pass each argument separately, or use sh -c"
        super().__init__(code, f"cannot start {program!r}: {self.reason}{hint}")


class ProgramExit(NamedTuple):
    """How a program exited. A program lost or stopped before it started counts as killed by SIGTERM.

    Attributes:
        status: The exit status, negative for a signal.
        lost: Whether its lock or claim was lost or in doubt while it ran. If so, its work does not count as done.
        stopped: Whether kvctl asked it to stop.
        tail: The end of its output, if requested.
        cut_off: Whether it left background processes running, which kvctl stopped.
    """

    status: int
    lost: bool
    stopped: bool
    tail: bytes
    cut_off: bool = False

    @property
    def code(self) -> int:
        """The exit code that a shell would report."""
        return self.status if self.status >= 0 else EXIT_BY_SIGNAL - self.status

    def propagate(self) -> None:
        """Propagate the program's exit status to the command. Returns only on success."""
        if self.status == -signal.SIGINT:
            # The program died of SIGINT. Raise KeyboardInterrupt, which makes kvctl die of SIGINT too, so that a
            # calling script stops.
            raise KeyboardInterrupt
        if self.status:
            raise CommandError(self.code, None)


class Child:
    """A program and its descendants. Created by ``Supervisor.start``.

    Attributes:
        pid: The process ID, or 0 if it has not started.
        stopped: Whether it was asked to stop.
        stop_signal: If nonzero, overrides the stop signal that it was started with.
        quiet: Whether it is a helper process, to which signals are not forwarded.
        interactive: Whether its input and output are a terminal.
        started: Set once it has started or failed to start.
        gone: Set once all its processes have exited.
    """

    def __init__(
        self, name: str, number: int, send: Callable[[Message], None], held: Held | None, output: OutputRelay
    ) -> None:
        self.name = name
        self.pid = 0
        self.stop_signal = 0
        self.stopped = False
        self.quiet = False
        self.interactive = False
        self.started = asyncio.Event()
        self.gone = asyncio.Event()
        self._number = number
        self._send = send
        self._held = held
        self._output = output
        self._lost = False
        self._cut_off = False
        self._result: int | CommandError = 0
        self._timer: asyncio.TimerHandle | None = None

    def stop(self) -> None:
        """Send the stop signal to all its processes, once, and kill them after ``kill_after``."""
        if not self.gone.is_set():
            self.stopped = True
            self._send(("stop", self._number, self.stop_signal))

    def send_signal(self, number: int, to_group: bool = False) -> None:
        """Send a signal to the program, or to its process group."""
        if not self.gone.is_set():
            self._send(("signal", self._number, int(number), to_group))

    async def wait(self) -> ProgramExit:
        """Wait for all its processes to exit and return the result. Cancellation leaves the program running.

        Raises:
            CommandError: The watchdog died.
        """
        await self.gone.wait()
        await self._output.drained()
        if isinstance(self._result, CommandError):
            raise self._result
        return ProgramExit(self._result, self._lost, self.stopped, self._output.tail, self._cut_off)

    async def close(self) -> None:
        """Stop the program and wait for it to exit, deferring cancellation: only then may its lock be released."""
        self.stop()
        cancelled = None
        while not self.gone.is_set():
            try:
                await self.gone.wait()
            except asyncio.CancelledError as error:
                cancelled = error
        if cancelled is not None:
            raise cancelled

    # The supervisor calls the methods below.

    def lease(self) -> tuple[float, float]:
        """Return the earliest time at which the lease may expire, and its TTL."""
        if self._held is None:
            return float("inf"), 0.0
        # Read the clock before the lease's remaining time, so that a stall in between makes the deadline earlier and
        # not later.
        now = shared_time()
        return now + (0.0 if self._held.lost.is_set() else self._held.session.remaining), float(self._held.session.ttl)

    async def wait_for_renewal(self, stopping: asyncio.Event) -> None:
        """Wait until the lease is fresh enough to start the program or is lost, or kvctl is shutting down."""
        held = self._held
        while held is not None and not held.lost.is_set() and not stopping.is_set():
            if held.session.remaining > held.session.ttl * TERM_SHARE:
                return
            await asyncio.sleep(RENEWAL_POLL_SECONDS)

    def follow_lease(self) -> None:
        """Start sending the lease deadline to the watchdog."""
        if self._held is not None:
            self._held.lost.add_callback(self._lose)
            self._extend(self._held)

    def _extend(self, held: Held) -> None:
        deadline, ttl = self.lease()
        if held.lost.is_set():
            self._lose()
        else:
            self._send(("extend", self._number, deadline))
            self._timer = asyncio.get_running_loop().call_later(ttl / EXTENSIONS_PER_TTL, self._extend, held)

    def _lose(self) -> None:
        self._lost |= not self.gone.is_set()
        self.stop()

    def finish(self, result: int | CommandError, expired: bool = False, cut_off: bool = False) -> None:
        """Record the exit status, or the error that explains why there is none."""
        self._result = result
        self._lost |= expired
        self._cut_off = cut_off
        if self._timer is not None:
            self._timer.cancel()
        # Remove this program's callback from the claim's `lost` event. A long-lived claim, such as a shard's, would
        # otherwise accumulate one callback for every program that it runs.
        if self._held is not None:
            self._held.lost.remove_callback(self._lose)
        self.started.set()
        self.gone.set()
