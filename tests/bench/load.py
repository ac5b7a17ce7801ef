"""Load generators as commands: h2load for gRPC, wrk for the JSON gateway, our own for the rest, and their figures."""

from __future__ import annotations

import json
import os
import re
import shutil
import struct
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Self, TypeVar

T = TypeVar("T")

FINISH_SECONDS_MAX = 120.0
H2LOAD_SECONDS_MAX, H2LOAD_TRIES = 60.0, 3
WARM_UP_SECONDS = 0.5
"""For how long h2load's requests do not count yet."""

TIMING = ("-D", "--warm-up-time")
"""Flags of h2load for loads that last a set time."""


class LoadError(Exception):
    """A load generator is missing, failed, or had failed requests."""


class EndlessError(LoadError):
    """A load generator did not end."""


def cpu_seconds(pid: int) -> float:
    """Return the processor time that a process has used so far."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def with_busy_cores(pids: Sequence[int], action: Callable[[], T]) -> tuple[T, float]:
    """Run an action. Return its result, and how many cores the processes kept busy in the meantime."""
    began, cpu_before = time.monotonic(), sum(map(cpu_seconds, pids))
    result = action()
    return result, (sum(map(cpu_seconds, pids)) - cpu_before) / (time.monotonic() - began)


def grpc_body(message: bytes) -> bytes:
    """Frame one message as gRPC sends it."""
    return struct.pack(">BI", 0, len(message)) + message


def tool(name: str, package: str) -> str:
    """Return where a tool is.

    Raises:
        LoadError: it is not installed.
    """
    path = shutil.which(name)
    if path is None:
        raise LoadError(f"{name} is not installed: apt-get install {package}")
    return path


def _run(command: Sequence[str], seconds_max: float | None) -> str:
    try:
        done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=seconds_max)
    except subprocess.TimeoutExpired:
        raise EndlessError(f"{' '.join(command)}: not done after {seconds_max} s") from None
    if done.returncode:
        raise LoadError(f"{' '.join(command)}: exit code {done.returncode}\n{done.stdout}\n{done.stderr}")
    return done.stdout


def h2load_command(
    url: str, path: str, body: str, *, connections: int, streams: int, seconds: int, token: str = ""
) -> list[str]:
    """Return the command line of h2load: half a second to warm up, then the seconds that count."""
    return [
        "h2load",
        f"-D{seconds}",
        f"--warm-up-time={1000 * WARM_UP_SECONDS:.0f}ms",
        f"-c{connections}",
        f"-m{streams}",
        # Offer only HTTP/2. By default, h2load also offers HTTP/1.1, as browsers do.
        *(["--npn-list=h2"] if url.startswith("https:") else []),
        "-d",
        body,
        "-H",
        "content-type:application/grpc",
        "-H",
        "te:trailers",
        *(["-H", f"token:{token}"] if token else []),
        url + path,
    ]


def connects_command(url: str, path: str, body: str, *, connections: int, rate: int = 0) -> list[str]:
    """Return the command line of h2load that connects so many times for one call each, at a rate or all at once."""
    command = h2load_command(url, path, body, connections=connections, streams=1, seconds=0)
    pace = [f"-r{rate // 100}", "--rate-period=10ms"] if rate else []
    return [command[0], f"-n{connections}", *pace, *(word for word in command[1:] if not word.startswith(TIMING))]


def h2load(command: Sequence[str]) -> tuple[float, int]:
    """Run h2load once; again if it does not end, as happens when a connection is made after its time was over.

    Returns:
        Requests a second, and how many there were.

    Raises:
        LoadError: a request failed, or h2load could not run.
    """
    tool("h2load", "nghttp2-client")
    for _ in range(H2LOAD_TRIES - 1):
        try:
            return parse_h2load(_run(command, H2LOAD_SECONDS_MAX))
        except EndlessError:
            pass
    return parse_h2load(_run(command, H2LOAD_SECONDS_MAX))


def parse_h2load(output: str) -> tuple[float, int]:
    """Read h2load's summary.

    Raises:
        LoadError: a request failed.

    >>> parse_h2load('''finished in 2.00s, 656.50 req/s, 61.55KB/s
    ... requests: 1313 total, 1313 started, 1313 done, 1313 succeeded, 0 failed, 0 errored, 0 timeout''')
    (656.5, 1313)
    """
    rate = re.search(r"finished in [\d.]+\w+, ([\d.]+) req/s", output)
    counts = re.search(r"(\d+) succeeded, (\d+) failed, (\d+) errored, (\d+) timeout", output)
    if rate is None or counts is None:
        raise LoadError(f"h2load printed no summary:\n{output}")
    if not int(counts[1]) or int(counts[2]) or int(counts[3]) or int(counts[4]):
        raise LoadError(f"h2load: {counts[0]}")
    return float(rate[1]), int(counts[1])


_WRK_SCRIPT = """wrk.method = "POST"
wrk.body = '%s'
wrk.headers["Content-Type"] = "application/json"
"""


def wrk_command(url: str, path: str, script: str, *, connections: int, seconds: int) -> list[str]:
    """Return the command line of wrk with one thread."""
    return ["wrk", "-t1", f"-c{connections}", f"-d{seconds}s", "-s", script, url + path]


def wrk_script(path: Path, body: str) -> str:
    """Write the script that makes wrk post a body."""
    path.write_text(_WRK_SCRIPT % body)
    return str(path)


def wrk(command: Sequence[str]) -> float:
    """Run wrk once.

    Returns:
        Requests a second.

    Raises:
        LoadError: an answer was not 2xx, a socket failed, or wrk could not run.
    """
    tool("wrk", "wrk")
    output = _run(command, 600)
    return parse_wrk(output)


def parse_wrk(output: str) -> float:
    """Read wrk's summary.

    Raises:
        LoadError: an answer was not 2xx or a socket failed.
    """
    rate = re.search(r"Requests/sec:\s+([\d.]+)", output)
    if rate is None or "Non-2xx" in output or "Socket errors" in output:
        raise LoadError(f"wrk: {output}")
    return float(rate[1])


def generator_command(endpoint: str, name: str, **options: float | str) -> list[str]:
    """Return the command line of one of our generators."""
    words = [f"--{option.replace('_', '-')}={value}" for option, value in options.items()]
    return [sys.executable, "-m", "tests.bench.generators", name, f"--endpoint={endpoint}", *words]


def generator(command: Sequence[str]) -> dict[str, float]:
    """Run one of our generators, for as long as it takes: it gives up by itself when the server answers no more.

    Raises:
        LoadError: it failed.
    """
    return {name: float(value) for name, value in json.loads(_run(command, None)).items()}


class Companion:
    """One of our generators that runs beside something, from before it begins until :meth:`finish`.

    Args:
        command: its command line.

    Raises:
        LoadError: it ended before it was ready.
    """

    def __init__(self, command: Sequence[str]) -> None:
        self._command = command
        self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def __enter__(self) -> Self:
        assert self._process.stdout is not None
        if self._process.stdout.readline() != "ready\n":
            self._end()
            raise LoadError(f"{' '.join(self._command)} did not become ready")
        return self

    def finish(self, begin: float, end: float) -> dict[str, float]:
        """End it; answers its figures between two times of the monotonic clock.

        Raises:
            LoadError: it failed.
        """
        output, _ = self._process.communicate(f"{begin} {end}\n", timeout=FINISH_SECONDS_MAX)
        if self._process.returncode:
            raise LoadError(f"{' '.join(self._command)}: exit code {self._process.returncode}")
        return {name: float(value) for name, value in json.loads(output).items()}

    def __exit__(self, *details: object) -> None:
        self._end()

    def _end(self) -> None:
        if self._process.poll() is None:
            self._process.kill()
        self._process.communicate()
