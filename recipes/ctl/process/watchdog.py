"""The watchdog: a process that starts kvctl's programs and stops each one before its lease can expire.

kvctl extends a program's deadline after each renewal. If the extensions stop for any reason::

    last renewal ------------------ TERM ------ KILL --- the lease may expire
    0                               0.7         0.9      1 x ttl

A renewal is due at a third of the TTL and is retried on another server at half; TERM leaves time for that retry. If
kvctl exits, TERM is sent immediately. Nothing here may block or import slow modules.

The watchdog finds a daemon that has detached itself only if this kvctl has run no other program.
"""

from __future__ import annotations

import os

from recipes.ctl.process.messages import Message
from recipes.ctl.process.system import ProcessTree, SupervisorLink, changed_children, shared_time

NEVER = float("inf")

TERM_SHARE = 0.3
"""Fraction of the TTL remaining when a program is sent its stop signal."""

KILL_SHARE = 0.1
"""Fraction of the TTL remaining when a program is killed: a margin for a busy machine."""

LINGER_SECONDS = 0.5
"""How long children may outlive a program that exited on its own, so that a ``tee`` can flush its last lines."""

REAP_SECONDS = 2.0
"""How long to wait for killed children. Any that remain are zombies whose parent does not reap them."""

POLL_SECONDS = 0.02
"""Poll interval for children that outlive their program, because their exit is not always signalled."""

SLEEP_SECONDS_MAX = 0.5
"""Maximum time to block. Timeouts pause during system sleep, but leases do not."""


class SupervisedProcess:
    """One program supervised by the watchdog.

    Attributes:
        deadline: The earliest time at which its lease may expire.
        status: Its exit status once it has exited, negative for a signal.
        expired: Whether the deadline came too close while it ran.
        cut_off: Whether it exited on its own, and left children running that had to be stopped.
        stop_signal: The signal that asks it to stop.
    """

    def __init__(self, tree: ProcessTree, deadline: float, ttl: float, ending: tuple[int, float, bool, bool]) -> None:
        self.tree = tree
        self.deadline = deadline
        self.status: int | None = None
        self.expired = False
        self.cut_off = False
        self._ttl = ttl
        self.stop_signal, self._kill_after, self._leaves_children, self._awaits_children = ending
        self._stop_at = NEVER
        self._terminated_at = NEVER
        self._killed_at = NEVER

    @property
    def is_running(self) -> bool:
        """Whether the program, or any of its awaited children, is still running."""
        return self.status is None or (self._awaits_children and self.status >= 0)

    def stop(self, moment: float) -> None:
        """Schedule the stop signal for ``moment`` at the latest."""
        self._stop_at = min(self._stop_at, moment)

    def exited(self, status: int, now: float) -> None:
        """Record that the program's main process has exited."""
        self.status = status
        if not self.is_running:
            self.stop(now + LINGER_SECONDS)

    def is_over(self, now: float) -> bool:
        """Return whether nothing is left to wait for."""
        if self.status is None:
            return False
        was_ended = self._terminated_at < NEVER or self.status < 0
        if self._leaves_children and not was_ended:
            return True
        return self.tree.is_gone(search=was_ended) or now >= self._killed_at + REAP_SECONDS

    def tick(self, now: float) -> float:
        """Send the signals that are due. Return the time of the next tick."""
        doubt_at = self.deadline - self._ttl * TERM_SHARE
        self.expired |= now >= doubt_at and self.is_running
        term_at = min(self._stop_at, doubt_at)
        # Send the stop signal only once, because many programs abort their shutdown on a second SIGTERM.
        if now >= term_at and self._terminated_at == NEVER:
            self._terminated_at = now
            self.cut_off = not self.is_running
            self.tree.terminate(self.stop_signal)
        kill_at = min(self._terminated_at + self._kill_after, self.deadline - self._ttl * KILL_SHARE)
        if now >= kill_at:
            self._killed_at = min(self._killed_at, now)
            self.tree.kill()
        is_ending = now >= term_at or not self.is_running
        poll_at = NEVER if self.status is None else now + (POLL_SECONDS if is_ending else SLEEP_SECONDS_MAX)
        return min(moment for moment in (term_at, kill_at, poll_at) if moment > now)


class Watchdog:
    """Executes kvctl's commands and reports the programs' state changes."""

    def __init__(self, link: SupervisorLink) -> None:
        self._link = link
        self._processes: dict[int, SupervisedProcess] = {}
        self._starts = 0

    def run(self) -> None:
        """Run until kvctl and all programs have exited."""
        wake_at = NEVER
        while self._link.is_open or self._processes:
            for order in self._link.wait(max(0.0, min(wake_at - shared_time(), SLEEP_SECONDS_MAX))):
                self._execute(order)
            self._reap()
            wake_at = NEVER
            for number, process in list(self._processes.items()):
                now = shared_time()
                process.tree.owns_orphans = self._starts == 1
                if not self._link.is_open:
                    process.stop(now)
                if process.is_over(now):
                    self._processes.pop(number).tree.release()
                    self._link.report("ended", number, process.status, process.expired, process.cut_off)
                else:
                    wake_at = min(wake_at, process.tick(now))

    def _execute(self, order: Message) -> None:
        match order:
            case "start", int(number), list(words), dict(environ), float(end), float(ttl), tuple(ending):
                if tree := self._start(number, words, environ, ending[0], end - ttl * TERM_SHARE):
                    self._processes[number] = SupervisedProcess(tree, end, ttl, ending)
            case "extend", int(number), float(deadline) if number in self._processes:
                self._processes[number].deadline = deadline
            case "signal", int(number), int(signal), bool(to_group) if number in self._processes:
                if self._processes[number].is_running:
                    self._processes[number].tree.send_signal(signal, to_group)
            case "stop", int(number), int(signal) if number in self._processes:
                if signal:
                    self._processes[number].stop_signal = signal
                self._processes[number].stop(shared_time())

    def _start(
        self, number: int, words: list[bytes], environ: dict[bytes, bytes], stop_signal: int, before: float
    ) -> ProcessTree | None:
        """Start a program and return it. Return None if that failed or the command arrived too late."""
        descriptors = self._link.take_descriptors()
        try:
            if shared_time() >= before:
                self._link.report("ended", number, None, True, False)
                return None
            tree = ProcessTree.start(words, environ, descriptors, stop_signal)
        except OSError as error:
            self._link.report("failed", number, error.errno)
            return None
        finally:
            for descriptor in descriptors:
                os.close(descriptor)
        self._starts += 1
        self._link.report("started", number, tree.pid)
        return tree

    def _reap(self) -> None:
        for pid, status, signal in changed_children():
            for number, process in self._processes.items():
                if process.tree.pid != pid or process.status is not None:
                    continue
                if status is None:
                    self._link.report("suspended", number, signal)
                else:
                    process.exited(status, shared_time())


def main() -> None:
    """Run the watchdog for the parent kvctl process."""
    Watchdog(SupervisorLink()).run()
