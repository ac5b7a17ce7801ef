"""Runs a command under strace, and parses its system calls. Time is measured in lines of the trace."""

from __future__ import annotations

import os
import re
import signal
import subprocess
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from tests.support.waiting import until

_CALLS = "/^(openat|chdir|rmdir|(mkdir|rename|unlink|p?write).*|lseek|ftruncate|fallocate|f(data)?sync|send(to|msg))$"
_UNFINISHED = " <unfinished ...>"


class Call(NamedTuple):
    """A successful system call. The strings in its arguments consist of hexadecimal escapes."""

    began: int
    ended: int
    name: str
    arguments: str
    result: int

    @property
    def descriptor(self) -> int:
        """The file descriptor in the first argument."""
        return int(self.arguments.partition("<")[0])

    @property
    def target(self) -> str:
        """The path of that descriptor, or an empty string if the first argument is not a descriptor."""
        match = re.match(r"\d+<([\\x0-9a-f]*)", self.arguments)
        return _unescape(match[1]).decode() if match else ""

    @property
    def data(self) -> bytes:
        """The bytes that the call has written."""
        return _unescape("".join(self.arguments.split('"')[1::2]))[: self.result]

    @property
    def numbers(self) -> list[int]:
        """The integer arguments that follow the descriptor and the data."""
        return [int(number) for number in re.findall(r", (\d+)", self.arguments.rpartition('"')[2])]

    def paths(self, cwd: Path) -> list[Path]:
        """Return the path arguments, each resolved against its directory descriptor or ``cwd``."""
        return [
            Path(os.path.normpath(cwd / _unescape(base).decode() / _unescape(name).decode()))
            for base, name in re.findall(r'(?:<([^>]*)>, )?"([^"]*)"', self.arguments)
        ]


def _unescape(text: str) -> bytes:
    return bytes.fromhex(text.replace("\\x", ""))


def record(command: Sequence[str], trace: Path) -> list[Call]:
    """Run a command, and return the calls of all its processes and threads in the order in which they ended."""
    options = ["-f", "--seccomp-bpf", "-qq", "-y", "-xx", "-s", "9999999", "-e", f"trace={_CALLS}"]
    subprocess.run(["strace", *options, "-o", trace, *command], check=True)
    with trace.open() as lines:
        return list(parse(lines))


def parse(lines: Iterable[str]) -> Iterator[Call]:
    """Yield the successful calls. strace splits a call into two lines if another thread makes a call meanwhile."""
    unfinished: dict[str, tuple[int, str]] = {}
    for number, line in enumerate(lines, 1):
        thread, text = line.rstrip().split(None, 1)
        began = number
        if text.startswith("<..."):
            began, start = unfinished.pop(thread)
            text = start + text.partition("resumed>")[2]
        if text.endswith(_UNFINISHED):
            unfinished[thread] = began, text.removesuffix(_UNFINISHED)
        elif match := re.match(r"(\w+)\((.*)\) += (\d+)", text):
            yield Call(began, number, match[1], match[2], int(match[3]))


def stop_between_calls(pid: int, trace: Path) -> None:
    """Stop a traced process before it is killed, because the trace has no result for a call that a kill interrupts.

    strace fails if the process dies while it is still handling the stop. So the caller, which is traced too, waits
    until the trace reports the stop of every thread.
    """
    start = trace.stat().st_size
    os.kill(pid, signal.SIGSTOP)

    def has_stopped() -> bool:
        with trace.open() as file:
            file.seek(start)
            stopped = re.findall(r"^(\d+) +--- stopped by SIGSTOP", file.read(), re.MULTILINE)
        # strace handles one event at a time. So when this traced system call returns, strace has finished handling the
        # stops that were read above.
        threads = os.listdir(f"/proc/{pid}/task")
        return set(threads) <= set(stopped)

    until(has_stopped, f"strace did not report that process {pid} has stopped")
