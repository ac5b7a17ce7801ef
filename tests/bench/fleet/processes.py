"""Starts the processes of a fleet, sends them commands, and collects their events."""

from __future__ import annotations

import os
import queue
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from tests.bench.fleet import handshakes

WAIT_SECONDS_MAX = 600.0


def environment_for(library: Path | None) -> dict[str, str]:
    """Return the environment of a program that runs the release in ``library``, or this one."""
    return dict(os.environ) if library is None else {**os.environ, "PYTHONPATH": str(library)}


class Fleet:
    """The processes. The first one runs a tenth of the instances, and starts first, so that it gets every role.

    Args:
        program: The script of each process, and its arguments.
        variables: Further environment variables, such as those of a client certificate.
        size: The number of instances.
        processes: The number of processes.
        library: The directory of an earlier release to run; defaults to this one.

    Attributes:
        last_sender: The number of the process whose event was consumed last.
    """

    def __init__(
        self, program: Sequence[str], variables: Mapping[str, str], size: int, processes: int, library: Path | None
    ) -> None:
        doomed = max(1, size // 10)
        others = processes - 1
        self.sizes = [doomed, *(len(range(number, size - doomed, others)) for number in range(others))]
        self._events: queue.SimpleQueue[tuple[str, float, int]] = queue.SimpleQueue()
        self._times: dict[str, list[tuple[float, int]]] = {}
        self.last_sender = 0
        self._readers: list[threading.Thread] = []
        self.processes: list[subprocess.Popen[str]] = []
        self._directory = tempfile.TemporaryDirectory(prefix="fleet-")
        self._handshakes_file = Path(self._directory.name, "handshakes")
        self._handshakes_file.touch()
        for number in range(processes):
            command = [sys.executable, "-P", handshakes.__file__, str(self._handshakes_file), *program]
            # Each process gets its own session, as if it ran on its own machine. It exits when its standard input
            # closes.
            process = subprocess.Popen(
                command,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
                bufsize=1,
                env={**environment_for(library), **variables},
                start_new_session=True,
            )
            self.processes.append(process)
            self._readers.append(threading.Thread(target=self._read, args=(process, number)))
            self._readers[-1].start()

    def _read(self, process: subprocess.Popen[str], number: int) -> None:
        assert process.stdout is not None
        for line in process.stdout:
            self._events.put((line.strip(), time.monotonic(), number))

    def command(self, commands: dict[int, str]) -> None:
        """Send a command to each of some processes, by number, and wait until all are done."""
        for number, command in commands.items():
            print(command, file=self.processes[number].stdin)
        self.wait_for(f"done {command.split()[0]}" for command in commands.values())

    def wait_for(self, events: Iterable[str]) -> float:
        """Wait for events, consume them, and return the monotonic time of the last."""
        last = 0.0
        for event, count in Counter(events).items():
            times = self._times.setdefault(event, [])
            while len(times) < count:
                try:
                    received, at, sender = self._events.get(timeout=WAIT_SECONDS_MAX)
                except queue.Empty:
                    raise TimeoutError(f"no process reported {event!r}") from None
                self._times.setdefault(received, []).append((at, sender))
            at, self.last_sender = times[count - 1]
            last = max(last, at)
            del times[:count]
        return last

    def handshakes(self) -> handshakes.Handshakes:
        """Return the numbers of TLS handshakes of all processes so far."""
        return handshakes.read_counts(self._handshakes_file)

    def forget(self) -> None:
        """Discard the events so far."""
        while not self._events.empty():
            self._events.get()
        self._times.clear()

    def close(self) -> None:
        """Kill the processes."""
        for process in self.processes:
            process.kill()
        for process, reader in zip(self.processes, self._readers, strict=True):
            reader.join()
            # Leaving this block closes the process's pipes.
            with process:
                process.wait()
        self._directory.cleanup()
