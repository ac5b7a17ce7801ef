"""Signal and terminal handling, so that a shell sees kvctl and its programs as one job.

Each program has its own process group, and a terminal has one foreground group. A program gets the terminal at startup
if it is both its input and output, and otherwise on first access, so a pager after kvctl keeps working. Ctrl-C and
Ctrl-Z propagate in both directions. On Windows all processes share the console, so no handover is needed.
"""

from __future__ import annotations

import asyncio
import os
import signal
import sys
import threading
from collections.abc import Callable, Container
from contextlib import suppress

from kvserver.system.processes import on_stop_signals

RETRY_SECONDS = 0.1
"""Delay before a program may retry accessing a terminal that kvctl does not own."""


class JobControl:
    """Handles kvctl's signals until closed. Installs no handlers outside the main thread.

    Args:
        forward: Forwards a signal to the programs, or to their process groups. Returns whether there are any.
        on_stop: Called with a signal that requests shutdown.
        stop_signals: The signals that request shutdown, in addition to SIGINT and SIGTERM.
    """

    def __init__(
        self, forward: Callable[[int, bool], bool], on_stop: Callable[[int], None], stop_signals: Container[int]
    ) -> None:
        self._forward = forward
        self._on_stop = on_stop
        self._stop_signals = stop_signals
        self._loop = asyncio.get_running_loop()
        self._handled: list[int] = []
        self._terminal: int | None = None
        # This is the process group that should have the terminal whenever kvctl's job is in the foreground.
        self._foreground_group = 0
        self._restore_handlers: Callable[[], None] | None = None
        if threading.current_thread() is not threading.main_thread():
            return
        self._restore_handlers = on_stop_signals(on_stop)
        if sys.platform == "win32":
            return
        others = (signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2, signal.SIGWINCH, signal.SIGTSTP)
        # Leave ignored signals ignored, so that `nohup` works.
        self._handled = [number for number in others if signal.getsignal(number) is not signal.SIG_IGN]
        for number in self._handled:
            self._loop.add_signal_handler(number, self._take, number)
        # Opening /dev/tty fails if there is no controlling terminal.
        with suppress(OSError):
            self._terminal = os.open("/dev/tty", os.O_RDWR)

    def close(self) -> None:
        """Restore the signal handlers."""
        if self._restore_handlers is not None:
            self._restore_handlers()
        self.stop_relaying()
        if self._terminal is not None:
            os.close(self._terminal)

    def stop_relaying(self) -> None:
        """Restore all signal handlers except those for SIGINT and SIGTERM."""
        while self._handled:
            self._loop.remove_signal_handler(self._handled.pop())

    def _take(self, number: int) -> None:
        if number == signal.SIGTSTP:
            self._suspend(os.getpid(), number)
        elif number in self._stop_signals:
            self._on_stop(number)
        else:
            # Forward SIGQUIT and SIGWINCH to the whole process group, as a terminal does. Forward the other signals
            # only to the program: a server takes them as "reload", but they would kill its workers.
            passed = self._forward(number, number in (signal.SIGQUIT, signal.SIGWINCH))
            if not passed and number in (signal.SIGHUP, signal.SIGQUIT):
                self._on_stop(number)

    def started(self, pid: int, interactive: bool) -> None:
        """Move an interactive program to the foreground."""
        if interactive and self._terminal is not None:
            self._to_foreground(pid)

    def suspended(self, pid: int, number: int) -> None:
        """Handle a program's suspension by the given signal."""
        if self._terminal is None:
            return
        if number in (signal.SIGTTIN, signal.SIGTTOU):
            if self._to_foreground(pid):
                self._forward(signal.SIGCONT, True)
                return
            if self._foreground() != self._foreground_group:
                # The job is in the background, so suspend all of it. This call returns after the user types "fg".
                os.kill(0, number)
            self._loop.call_later(RETRY_SECONDS, self._forward, signal.SIGCONT, True)
        elif self._foreground() == pid and number == signal.SIGTSTP:
            self._suspend(0, number)
        else:
            # Take the terminal back from the suspended program. Otherwise no running process would receive keyboard
            # signals.
            self._hand_over(pid, os.getpgrp())

    def ended(self, pid: int, status: int) -> None:
        """Reclaim the terminal, and forward a missed Ctrl-C to the rest of the job, such as a calling script."""
        if pid and pid == self._foreground_group:
            self._foreground_group = 0
            if self._hand_over(pid, os.getpgrp()) and status == -signal.SIGINT:
                handler = signal.signal(signal.SIGINT, signal.SIG_IGN)
                os.kill(0, signal.SIGINT)
                signal.signal(signal.SIGINT, handler)
                self._on_stop(signal.SIGINT)

    def _suspend(self, target: int, number: int) -> None:
        """Suspend the programs and kvctl (its whole job if ``target`` is 0). Resume the programs when kvctl resumes."""
        self._forward(number, True)
        self._hand_over(self._foreground_group, os.getpgrp())
        handler = signal.signal(number, signal.SIG_DFL)
        os.kill(target, number)
        signal.signal(number, handler)
        # Give the terminal back to the program only if `target` is 0, which means that the program was suspended before
        # kvctl. Otherwise kvctl has yet to receive the notification that the program has stopped. With the program in
        # the foreground, kvctl would mistake that notification for another Ctrl-Z.
        if target == 0:
            self._to_foreground(self._foreground_group)
        self._forward(signal.SIGCONT, True)

    def _to_foreground(self, pid: int) -> bool:
        """Give the terminal to a program if kvctl has it; return whether the program has it now."""
        if self._foreground() != pid and not self._hand_over(os.getpgrp(), pid):
            return False
        self._foreground_group = pid
        return True

    def _foreground(self) -> int | None:
        try:
            return None if self._terminal is None else os.tcgetpgrp(self._terminal)
        except OSError:
            # The terminal has hung up.
            return None

    def _hand_over(self, giver: int, taker: int) -> bool:
        """Move the terminal from one group to another; return whether that happened."""
        if self._terminal is None or self._foreground() != giver:
            return False
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTTOU})
        try:
            os.tcsetpgrp(self._terminal, taker)
        except OSError:
            # The process group that should get the terminal has exited.
            return False
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        return True
