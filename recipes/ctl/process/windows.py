"""Windows process support: the watchdog link is a pair of pipes, and a process tree is a job object.

Windows cannot ask an arbitrary program to stop, so the program is killed where POSIX would send SIGTERM. Ctrl-C needs
no forwarding: the console sends it to all attached processes.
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
"""Exit status of a program killed by the watchdog, from the range that Windows reserves for applications."""

_AS_SIGNAL = {STATUS_CONTROL_C_EXIT: -signal.SIGINT, STATUS_KILLED: -signal.SIGTERM}
_SHELL = [os.environ.get("COMSPEC", "cmd.exe"), "/d", "/s", "/c"]
_BOOTSTRAP = "import sys; sys.path[:] = sys.argv[1:]; from recipes.ctl.process.watchdog import main; main()"

_input: SimpleQueue[bytes | None] = SimpleQueue()
"""The watchdog's wakeup queue: bytes from kvctl, empty bytes when kvctl exits, or None when a program exits."""

_ended: SimpleQueue[tuple[int, int | None, int]] = SimpleQueue()


def shared_time() -> float:
    """Return a monotonic time in seconds that is shared by all processes and includes system sleep."""
    return time.monotonic()


def through_shell(line: str) -> list[str]:
    """Return the arguments that run a command line in the system shell."""
    return [*_SHELL, line]


class WatchdogLink:
    """kvctl's end of the link. Starts the watchdog without waiting for it to be ready.

    Raises:
        OSError: The process could not be started.
    """

    def __init__(self) -> None:
        self._received = bytearray()
        # Start the real interpreter and not a launcher, because handles are duplicated into this exact process.
        python = windows.real_python()
        self._process = subprocess.Popen(
            [python, "-S", "-c", _BOOTSTRAP, *sys.path], bufsize=0, stdin=subprocess.PIPE, stdout=subprocess.PIPE
        )
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._orders, self._reports = self._process.stdin, self._process.stdout

    def send(self, order: Message, descriptors: tuple[int, ...] = ()) -> None:
        """Send a command. The descriptors may be closed afterwards. :meth:`receive` reports a dead watchdog."""
        handles = [windows.share_descriptor(each, self._process.pid) for each in descriptors]
        with suppress(OSError):
            self._orders.write(encode((order, handles)))

    def receive(self) -> list[Message] | None:
        """Wait for reports and return them. Return None if the watchdog has exited."""
        data = self._reports.read(READ_BYTES)
        self._received += data
        return take_messages(self._received) if data else None

    def kill(self) -> None:
        """Kill the watchdog, which must have no programs left. Idempotent."""
        self._process.kill()
        self._process.wait()

    def close(self) -> None:
        """Kill the watchdog and close the link. No thread may be in :meth:`receive`. Idempotent."""
        self.kill()
        self._orders.close()
        self._reports.close()


class SupervisorLink:
    """The watchdog's end of the link. Each pipe has a thread, so only :meth:`wait` blocks, whatever kvctl does.

    Attributes:
        is_open: Whether kvctl is still running.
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
        """Queue a report for sending."""
        self._unsent.put(encode(message))

    def take_descriptors(self) -> list[int]:
        """Return the standard streams that came with a start command."""
        return [msvcrt.open_osfhandle(handle, os.O_NOINHERIT) for handle in self._handles.pop(0)]

    def wait(self, seconds: float) -> list[Message]:
        """Wait up to ``seconds`` for a command or a child's exit. Return the commands received."""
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
            while True:
                data = os.read(0, READ_BYTES)
                if not data:
                    break
                _input.put(data)
        finally:
            _input.put(b"")

    def _write(self) -> None:
        # The write fails if kvctl has exited. The reader thread reports that.
        with suppress(OSError):
            while True:
                os.write(1, self._unsent.get())


def changed_children() -> list[tuple[int, int | None, int]]:
    """Return (pid, exit status, 0) for each child that exited. Children are never suspended on Windows."""
    return [_ended.get() for _ in range(_ended.qsize())]


def _await_end(process: subprocess.Popen[bytes]) -> None:
    status = process.wait()
    _ended.put((process.pid, _AS_SIGNAL.get(status, status), 0))
    _input.put(None)


class ProcessTree:
    """A program and all its descendants. Windows kills them if the watchdog dies, so kvctl needs no job of its own.

    Attributes:
        pid: The program's process id.
        owns_orphans: Unused: a job object tracks its processes.
    """

    def __init__(self, pid: int, job: windows.JobObject | None = None) -> None:
        self.pid = pid
        self.owns_orphans = False
        self._job = job

    @classmethod
    def start(
        cls, arguments: list[bytes], environ: dict[bytes, bytes], descriptors: list[int], stop_signal: int
    ) -> ProcessTree:
        """Start a program on these standard streams.

        Raises:
            OSError: The program cannot be started.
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
            # Add the process to the job object while it is suspended, before it can start any children.
            job.add(process.pid)
            windows.set_suspended(process.pid, False)
            undo.pop_all()
        threading.Thread(target=_await_end, args=(process,), daemon=True).start()
        return cls(process.pid, job)

    def send_signal(self, number: int, to_group: bool) -> None:
        """Kill all processes, as any signal does on Windows. Ctrl-C is skipped: the console has already sent it."""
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
        """Return whether all processes have exited."""
        return self._job is None or not self._job.process_count()

    def release(self) -> None:
        """Let the remaining processes outlive the watchdog."""
        if self._job is not None:
            self._job.release()


def _command_line(words: list[str], path: str | None) -> str:
    """Return the Windows command line. The program is resolved as in a shell, so ``npm`` finds ``npm.cmd``."""
    # Quote a shell command by hand, because cmd.exe does not support escaped quotes.
    if words[:-1] == _SHELL:
        return f'{subprocess.list2cmdline(_SHELL)} "{words[-1]}"'
    return subprocess.list2cmdline([shutil.which(words[0], path=path) or words[0], *words[1:]])
