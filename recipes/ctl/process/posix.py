"""POSIX process support: both ends of the watchdog link, and process trees.

The watchdog imports this module on every start, so its own imports must be fast.
"""

from __future__ import annotations

import _socket
import os
import select
import sys
import time

from recipes.ctl.process.messages import Message, encode, take_messages

TYPE_CHECKING = False
if TYPE_CHECKING:
    import signal
else:
    # `_signal` is the signal module without its enums, which would take a quarter of the watchdog's startup time.
    import _signal as signal

READ_BYTES = 65536
DESCRIPTOR_BYTES = 4
DESCRIPTORS_MAX = 48
# This picks the same clock as kvserver.system.clock, which is too slow to import here.
_CLOCK = getattr(time, "CLOCK_BOOTTIME", getattr(time, "CLOCK_MONOTONIC_RAW", time.CLOCK_MONOTONIC))
PR_SET_CHILD_SUBREAPER = 36

# Stub out the top-level package, whose imports would double the startup time.
_BOOTSTRAP = (
    "import sys; top = sys.modules['recipes'] = type(sys)('recipes'); top.__path__ = sys.argv[1:]; "
    "from recipes.ctl.process.watchdog import main; main()"
)


def shared_time() -> float:
    """Return a monotonic time in seconds that is shared by all processes and includes system sleep."""
    return time.clock_gettime(_CLOCK)


def through_shell(line: str) -> list[str]:
    """Return the arguments that run a command line in the system shell."""
    return ["/bin/sh", "-c", line]


class WatchdogLink:
    """kvctl's end of the link. Starts the watchdog without waiting for it to be ready.

    Raises:
        OSError: The process could not be started.
    """

    def __init__(self) -> None:
        self._socket, theirs = _socket.socketpair()
        self._received = bytearray()
        try:
            self._pid = os.posix_spawn(
                sys.executable,
                [sys.executable, "-P", "-S", "-c", _BOOTSTRAP, *sys.modules["recipes"].__path__],
                os.environ,
                file_actions=[
                    (os.POSIX_SPAWN_DUP2, theirs.fileno(), 0),
                    (os.POSIX_SPAWN_OPEN, 1, os.devnull, os.O_WRONLY, 0),
                ],
                # A separate process group protects the watchdog from signals that are sent to kvctl's job.
                setpgroup=0,
                # Blocking all signals protects the watchdog from those that are sent to every process.
                setsigmask=signal.valid_signals() - {signal.SIGCHLD},
            )
        except OSError:
            self._socket.close()
            raise
        finally:
            theirs.close()

    def send(self, order: Message, descriptors: tuple[int, ...] = ()) -> None:
        """Send a command. The descriptors may be closed afterwards. :meth:`receive` reports a dead watchdog."""
        rest = encode(order)
        try:
            if descriptors:
                rights = b"".join(each.to_bytes(DESCRIPTOR_BYTES, sys.byteorder) for each in descriptors)
                rest = rest[self._socket.sendmsg([rest], [(_socket.SOL_SOCKET, _socket.SCM_RIGHTS, rights)]) :]
            if rest:
                self._socket.sendall(rest)
        except ConnectionError:
            return

    def receive(self) -> list[Message] | None:
        """Wait for reports and return them. Return None if the watchdog has exited."""
        try:
            data = self._socket.recv(READ_BYTES)
        except ConnectionError:
            return None
        self._received += data
        return take_messages(self._received) if data else None

    def kill(self) -> None:
        """Kill the watchdog, which must have no programs left. Idempotent."""
        pid, self._pid = self._pid, 0
        if pid:
            try:
                os.kill(pid, signal.SIGKILL)
                os.waitpid(pid, 0)
            except (ProcessLookupError, ChildProcessError):
                # The watchdog is already gone. If kvctl was started with SIGCHLD ignored, the kernel reaps the watchdog
                # automatically.
                return

    def close(self) -> None:
        """Kill the watchdog and close the link. No thread may be in :meth:`receive`. Idempotent."""
        self.kill()
        self._socket.close()


class SupervisorLink:
    """The watchdog's end of the link. Only :meth:`wait` blocks, whatever kvctl does.

    Attributes:
        is_open: Whether kvctl is still running.
    """

    def __init__(self) -> None:
        self.is_open = True
        self._socket = _socket.socket(fileno=0)
        self._socket.setblocking(False)
        self._received = bytearray()
        self._unsent = bytearray()
        self._descriptors: list[int] = []
        self._woken, wake = os.pipe()
        os.set_blocking(wake, False)
        signal.set_wakeup_fd(wake, warn_on_full_buffer=False)
        signal.signal(signal.SIGCHLD, lambda *_: None)
        _adopt_orphans()

    def report(self, *message: str | int | None) -> None:
        """Queue a report for sending."""
        self._unsent += encode(message)

    def take_descriptors(self) -> list[int]:
        """Return the standard streams that came with a start command."""
        taken, self._descriptors = self._descriptors[:3], self._descriptors[3:]
        return taken

    def wait(self, seconds: float) -> list[Message]:
        """Wait up to ``seconds`` for a command or a child's state change. Return the commands received."""
        link = [self._socket.fileno()] if self.is_open else []
        readable, writable, _ = select.select([self._woken, *link], link if self._unsent else [], [], seconds)
        if self._woken in readable:
            os.read(self._woken, READ_BYTES)
        try:
            if writable:
                del self._unsent[: self._socket.send(self._unsent)]
            if self._socket.fileno() in readable:
                self._read()
        except ConnectionError:
            self.is_open = False
        return take_messages(self._received)

    def _read(self) -> None:
        data, attached, _, _ = self._socket.recvmsg(READ_BYTES, _socket.CMSG_SPACE(DESCRIPTORS_MAX * DESCRIPTOR_BYTES))
        self.is_open = bool(data)
        self._received += data
        for _, _, rights in attached:
            for descriptor in memoryview(rights).cast("i"):
                os.set_inheritable(descriptor, False)
                self._descriptors.append(descriptor)


def _adopt_orphans() -> None:
    """Become a subreaper, so that orphaned descendants can be found and leave no zombies."""
    if sys.platform == "linux":
        try:
            import ctypes
        except ImportError:
            # This Python was built without ctypes. Orphans cannot be adopted then, but process groups are still
            # terminated.
            return
        ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, *map(ctypes.c_ulong, (1, 0, 0, 0)))


def changed_children() -> list[tuple[int, int | None, int]]:
    """Return (pid, exit status or None, suspending signal) for each child that exited or was suspended."""
    changes: list[tuple[int, int | None, int]] = []
    while True:
        try:
            pid, status = os.waitpid(-1, os.WNOHANG | os.WUNTRACED)
        except ChildProcessError:
            return changes
        if not pid:
            return changes
        if os.WIFSTOPPED(status):
            changes.append((pid, None, os.WSTOPSIG(status)))
        else:
            changes.append((pid, os.waitstatus_to_exitcode(status), 0))


class ProcessTree:
    """A program's process group, and on Linux the groups that its descendants create, as ``timeout`` and daemons do.

    Attributes:
        pid: The program's process id.
        owns_orphans: Whether all children of this process descend from the program.
    """

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self.owns_orphans = False
        self._groups = {pid}
        self._asked: set[int] = set()

    @classmethod
    def start(
        cls, arguments: list[bytes], environ: dict[bytes, bytes], descriptors: list[int], stop_signal: int
    ) -> ProcessTree:
        """Start a program on these standard streams, with its stop signal reset to the default action.

        Raises:
            OSError: The program cannot be started.
        """
        # Copy the program's PATH into this process's environment, because posix_spawnp searches the PATH of the calling
        # process and not the PATH in `environ`.
        os.putenv("PATH", environ.get(b"PATH", os.defpath))
        return cls(
            os.posix_spawnp(
                arguments[0],
                arguments,
                environ,
                file_actions=[(os.POSIX_SPAWN_DUP2, each, stream) for stream, each in enumerate(descriptors)],
                setpgroup=0,
                setsigmask=(),
                setsigdef=(signal.SIGPIPE, signal.SIGXFSZ, signal.SIGINT, signal.SIGTERM, stop_signal),
            )
        )

    def send_signal(self, number: int, to_group: bool) -> None:
        """Send a signal to the program, or to its whole group."""
        _send(-self.pid if to_group else self.pid, number)

    def terminate(self, number: int) -> None:
        """Send the stop signal to the program's group. Other groups get SIGTERM later, so a server can stop them."""
        self._find_groups()
        self._ask({self.pid}, number)

    def _ask(self, groups: set[int], number: int) -> None:
        for group in groups - self._asked:
            _send(-group, number)
            _send(-group, signal.SIGCONT)
        self._asked |= groups

    def kill(self) -> None:
        """Kill all processes."""
        # Stop the processes first, so that none exits and has its children reparented while the tree is searched.
        self._send_all(signal.SIGSTOP)
        self._find_groups()
        self._send_all(signal.SIGKILL)

    def is_gone(self, *, search: bool) -> bool:
        """Return whether all processes have exited. With ``search``, also look for new groups."""
        self._send_all(0)
        if search and not self._groups and self.owns_orphans:
            self._find_groups()
            self._send_all(0)
        if self._asked and self.pid not in self._groups:
            self._ask(self._groups, signal.SIGTERM)
        return not self._groups

    def release(self) -> None:
        """Let the remaining processes outlive the watchdog. A no-op on POSIX."""

    def _send_all(self, number: int) -> None:
        self._groups = {group for group in self._groups if _send(-group, number)}

    def _find_groups(self) -> None:
        table = _process_table()
        found = {os.getpid()} if self.owns_orphans else set()
        while more := {pid for pid, (parent, group) in table.items() if parent in found or group in self._groups}:
            found |= more
            groups = {table.pop(pid)[1] for pid in more}
            # Skip a group whose leader is still in `table`. The program's processes are removed from `table` as they
            # are found, so such a leader is an unrelated process.
            self._groups |= {group for group in groups if group > 1 and group not in table}


def _send(target: int, number: int) -> bool:
    """Send a signal. Return whether the target exists and may be signalled."""
    try:
        os.kill(target, number)
    except (ProcessLookupError, PermissionError):
        return False
    return True


def _process_table() -> dict[int, tuple[int, int]]:
    """Return each process's parent and group. Empty unless ``/proc`` belongs to this PID namespace."""
    table: dict[int, tuple[int, int]] = {}
    if not os.path.exists("/proc/self/stat") or os.readlink("/proc/self") != str(os.getpid()):
        return table
    for name in filter(str.isdigit, os.listdir("/proc")):
        try:
            with open(f"/proc/{name}/stat", "rb", buffering=0) as file:
                fields = file.read(512).rpartition(b")")[2].split(maxsplit=3)
        except OSError:
            # The process has exited, or is hidden from this user.
            continue
        if fields:
            table[int(name)] = int(fields[1]), int(fields[2])
    return table
