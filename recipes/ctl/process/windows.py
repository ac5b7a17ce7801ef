"""Processes on Windows: the link to the watchdog is two pipes, and a program with its descendants is a job object.

Windows cannot ask an arbitrary program to end, so where POSIX sends SIGTERM the program is killed. Ctrl-C needs no
passing on: the console sends it to all its processes.
"""

from __future__ import annotations

import sys

assert sys.platform == "win32"

import msvcrt
import os
import shutil
import signal
import subprocess
import threading
import time
from contextlib import ExitStack, suppress
from queue import Empty, SimpleQueue

from kvserver.system import windows
from recipes.ctl.process.messages import Message, encode, take_messages

READ_BYTES = 65536
CREATE_SUSPENDED = 0x4
STATUS_CONTROL_C_EXIT = 0xC000_013A
STATUS_KILLED = 0xE000_000F
"""The exit status that the watchdog gives a program, from the range that Windows leaves to applications."""

_AS_SIGNAL = {STATUS_CONTROL_C_EXIT: -signal.SIGINT, STATUS_KILLED: -signal.SIGTERM}
_SHELL = [os.environ.get("COMSPEC", "cmd.exe"), "/d", "/s", "/c"]
_BOOTSTRAP = "import sys; sys.path[:] = sys.argv[1:]; from recipes.ctl.process.watchdog import main; main()"

_input: SimpleQueue[bytes | None] = SimpleQueue()
"""What wakes the watchdog: bytes from kvctl, none at its end; None when a program has ended."""

_ended: SimpleQueue[tuple[int, int | None, int]] = SimpleQueue()


def shared_time() -> float:
    """Return seconds that are the same for all processes of the machine, and count while it sleeps."""
    return time.monotonic()


def through_shell(line: str) -> list[str]:
    """Return the arguments that have the system's shell run a command line."""
    return [*_SHELL, line]


class WatchdogLink:
    """kvctl's end of the link. It starts the watchdog, and does not wait until that is ready.

    Raises:
        OSError: no process could be started.
    """

    def __init__(self) -> None:
        self._received = bytearray()
        python = windows.real_python()  # handles go to this very process
        self._process = subprocess.Popen(
            [python, "-S", "-c", _BOOTSTRAP, *sys.path], bufsize=0, stdin=subprocess.PIPE, stdout=subprocess.PIPE
        )
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._orders, self._reports = self._process.stdin, self._process.stdout

    def send(self, order: Message, descriptors: tuple[int, ...] = ()) -> None:
        """Send an order; the descriptors may be closed afterwards. A dead watchdog is reported by :meth:`receive`."""
        handles = [windows.share_descriptor(each, self._process.pid) for each in descriptors]
        with suppress(OSError):
            self._orders.write(encode((order, handles)))

    def receive(self) -> list[Message] | None:
        """Wait for reports and return them; None when the watchdog is gone."""
        data = self._reports.read(READ_BYTES)
        self._received += data
        return take_messages(self._received) if data else None

    def dismiss(self) -> None:
        """End the watchdog, which has no programs any more. May be called again."""
        self._process.kill()
        self._process.wait()

    def close(self) -> None:
        """End the watchdog and free the link, when nobody is in :meth:`receive`. May be called again."""
        self.dismiss()
        self._orders.close()
        self._reports.close()


class SupervisorLink:
    """The watchdog's end of the link. Each pipe has a thread, so only :meth:`wait` blocks, whatever kvctl does.

    Attributes:
        is_open: Whether kvctl lives.
    """

    def __init__(self) -> None:
        self.is_open = True
        self._received = bytearray()
        self._unsent: SimpleQueue[bytes] = SimpleQueue()
        self._handles: list[list[int]] = []
        for number in (signal.SIGINT, signal.SIGBREAK):
            signal.signal(number, signal.SIG_IGN)
        for work in (self._read, self._write):
            threading.Thread(target=work, daemon=True).start()

    def report(self, *message: str | int | None) -> None:
        """Have a report sent."""
        self._unsent.put(encode(message))

    def take_descriptors(self) -> list[int]:
        """Return the standard streams that came with an order to start."""
        return [msvcrt.open_osfhandle(handle, os.O_NOINHERIT) for handle in self._handles.pop(0)]

    def wait(self, seconds: float) -> list[Message]:
        """Return the orders that came; wait at most so long for one, or for the end of a child."""
        with suppress(Empty):
            while True:
                if (data := _input.get(timeout=seconds)) is not None:
                    self.is_open = bool(data)
                    self._received += data
                seconds = 0
        orders: list[Message] = []
        for message in take_messages(self._received):
            match message:
                case tuple(order), list(handles):
                    orders.append(order)
                    if handles:
                        self._handles.append(handles)
        return orders

    def _read(self) -> None:
        try:
            while data := os.read(0, READ_BYTES):
                _input.put(data)
        finally:
            _input.put(b"")

    def _write(self) -> None:
        with suppress(OSError):  # kvctl is gone, which the other thread tells
            while True:
                os.write(1, self._unsent.get())


def changed_children() -> list[tuple[int, int | None, int]]:
    """Return the children that ended: process id, exit status, and 0, as none is ever suspended."""
    return [_ended.get() for _ in range(_ended.qsize())]


def _await_end(process: subprocess.Popen[bytes]) -> None:
    status = process.wait()
    _ended.put((process.pid, _AS_SIGNAL.get(status, status), 0))
    _input.put(None)


class ProcessTree:
    """A program and all its descendants. Windows kills them if the watchdog dies, so kvctl needs no job of its own.

    Attributes:
        pid: The program's process id.
        owns_orphans: Without effect: a job knows its processes.
    """

    def __init__(self, pid: int, job: windows.JobObject | None = None) -> None:
        self.pid = pid
        self.owns_orphans = False
        self._job = job

    @classmethod
    def start(
        cls, arguments: list[bytes], environ: dict[bytes, bytes], descriptors: list[int], stop_signal: int
    ) -> ProcessTree:
        """Return a program that was started on these standard streams.

        Raises:
            OSError: it cannot be started.
        """
        variables = {os.fsdecode(name): os.fsdecode(value) for name, value in environ.items()}
        line = _command_line([os.fsdecode(word) for word in arguments], variables.get("PATH"))
        stdin, stdout, stderr = descriptors
        with ExitStack() as undo:
            job = windows.JobObject()
            undo.callback(job.release)
            process = subprocess.Popen(
                line, env=variables, stdin=stdin, stdout=stdout, stderr=stderr, creationflags=CREATE_SUSPENDED
            )
            undo.callback(process.kill)
            job.add(process.pid)  # before it can have children
            windows.set_suspended(process.pid, False)
            undo.pop_all()
        threading.Thread(target=_await_end, args=(process,), daemon=True).start()
        return cls(process.pid, job)

    def send_signal(self, number: int, to_group: bool) -> None:
        """Kill all processes, as each signal does on Windows; but Ctrl-C has come from the console already."""
        if number != signal.SIGINT:
            self.kill()

    def kill(self) -> None:
        """Kill all processes."""
        if self._job is not None:
            self._job.kill(STATUS_KILLED)

    def terminate(self, number: int) -> None:
        """Kill all processes, whatever the stop signal."""
        self.kill()

    def is_gone(self, *, search: bool) -> bool:
        """Return whether no process is left."""
        return self._job is None or not self._job.process_count()

    def release(self) -> None:
        """Let the processes that are left outlive the watchdog."""
        if self._job is not None:
            self._job.release()


def _command_line(words: list[str], path: str | None) -> str:
    """Return the one string that Windows takes; the program is looked for as a shell does, ``npm`` is ``npm.cmd``."""
    if words[:-1] == _SHELL:  # cmd.exe knows no escaped quotes
        return f'{subprocess.list2cmdline(_SHELL)} "{words[-1]}"'
    return subprocess.list2cmdline([shutil.which(words[0], path=path) or words[0], *words[1:]])
