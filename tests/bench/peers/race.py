"""Runs one entrant on a fresh store, and measures its rate and the CPU time of both sides."""

from __future__ import annotations

import os
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from tests.bench.load import LoadError, cpu_seconds
from tests.bench.peers.entrants import Entrant, Product
from tests.bench.redis_server import RedisProcess
from tests.compatibility.released.checkout import LATEST, ROOT, checkout
from tests.support.processes import NodeProcess

APPS = Path(__file__).with_name("apps")
START_SECONDS_MAX = 120.0
WARM_UP_SECONDS = 0.3
POLL_SECONDS = 0.02

BACKLOG_SHARE = 0.9
"""A run ends early when this share of its backlog is done, because idle workers would lower the rate."""


class Result(NamedTuple):
    """Operations per second, and the cores that the product's own processes and its server kept busy."""

    rate: float
    client_cores: float
    server_cores: float


class Track:
    """Runs entrants in a directory. Each product's backlog is enqueued once, and every run gets a copy of it.

    Args:
        directory: Where the data lies.
        code: The checkout that provides the server and the library.
    """

    def __init__(self, directory: Path, code: Path = ROOT) -> None:
        self._code = code
        self._directory = directory
        self._filled: dict[Product, Path] = {}

    def run(self, entrant: Entrant) -> Result:
        """Start an entrant, wait until all its processes work, and measure it.

        Raises:
            LoadError: a process ended, did nothing, or used up its backlog too soon.
        """
        with ExitStack() as stack:
            home = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=self._directory)))
            data = home / "data"
            if entrant.has_backlog:
                shutil.copytree(self._backlog(entrant.product), data, copy_function=_copy_unless_socket)
            address, servers = stack.enter_context(_store(entrant.product.store, data, self._code))
            started = [stack.enter_context(_start(entrant, address, home, self._code)) for _ in range(entrant.copies)]
            return _measure(entrant, home, started, servers)

    def _backlog(self, product: Product) -> Path:
        if product not in self._filled:
            home = Path(tempfile.mkdtemp(dir=self._directory))
            filler = Entrant(product, f"python -m client {product.app} fill {product.backlog}")
            with (
                _store(product.store, home / "data", self._code) as (address, _),
                _start(filler, address, home, self._code) as process,
            ):
                if process.wait():
                    raise LoadError(f"the backlog was not enqueued:\n{_log_tail(home)}")
            self._filled[product] = home / "data"
        return self._filled[product]


def _measure(
    entrant: Entrant, home: Path, started: list[subprocess.Popen[bytes]], find_servers: Callable[[], list[int]]
) -> Result:
    def counts() -> list[int]:
        return [int.from_bytes(file.read_bytes(), sys.byteorder) for file in home.glob("*.count")]

    def wait(seconds: float, is_done: Callable[[], bool]) -> bool:
        end = time.monotonic() + seconds
        while not is_done():
            if any(process.poll() is not None for process in started):
                raise LoadError(f"a process ended:\n{_log_tail(home)}")
            if (left := end - time.monotonic()) <= 0:
                return False
            time.sleep(min(left, POLL_SECONDS))
        return True

    def is_drained() -> bool:
        is_worker = " -m client " not in entrant.command
        return is_worker and sum(counts()) >= BACKLOG_SHARE * entrant.product.backlog

    def sample() -> tuple[float, ...]:
        return time.monotonic(), sum(counts()), sum(map(cpu_seconds, clients)), sum(map(cpu_seconds, servers))

    if not wait(START_SECONDS_MAX, lambda: len(counts()) >= entrant.processes):
        raise LoadError(f"only {len(counts())} of {entrant.processes} processes did any work:\n{_log_tail(home)}")
    if wait(WARM_UP_SECONDS, is_drained):
        raise LoadError(f"the backlog of {entrant.product.backlog:,} was done before the run began")
    sessions = {process.pid for process in started}
    servers = find_servers()
    clients = [pid for pid in _processes(lambda pid: os.getsid(pid) in sessions) if pid not in servers]
    before = sample()
    wait(entrant.seconds, is_drained)
    if not wait(START_SECONDS_MAX, lambda: sum(counts()) > before[1]):
        raise LoadError(f"the work stopped:\n{_log_tail(home)}")
    seconds, *gains = (now - then for now, then in zip(sample(), before, strict=True))
    return Result(*(gain / seconds for gain in gains))


@contextmanager
def _store(kind: str, data: Path, code: Path) -> Iterator[tuple[str, Callable[[], list[int]]]]:
    """Yield a store's address, and a function that returns its server's processes."""
    if kind == "embedded":

        def servers() -> list[int]:
            return _processes(lambda pid: bytes(data) in Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0"))

        try:
            yield f"embedded:{data}", servers
        finally:
            # Kill the embedded server, because it would keep running for a while after its last client exits.
            while pids := servers():
                with suppress(ProcessLookupError):
                    os.kill(pids[0], signal.SIGKILL)
        return
    data.mkdir(mode=0o700, exist_ok=True)
    if kind == "sqlite":
        yield str(data / "huey.db"), list
        return
    environment = {"PYTHONPATH": str(code), "PYTHONSAFEPATH": "1"}
    with (RedisProcess if kind == "redis" else NodeProcess)(data_dir=data, env=environment) as server:
        yield server.endpoint, lambda: [server.pid]
        # Kill the server, because a graceful stop takes longer and all data is already durable.
        server.kill()


@contextmanager
def _start(entrant: Entrant, address: str, home: Path, code: Path) -> Iterator[subprocess.Popen[bytes]]:
    program, *arguments = shlex.split(entrant.command)
    library = checkout(LATEST) if entrant.is_released else code
    environment = {
        **os.environ,
        **entrant.environment,
        "BENCH_ADDRESS": address,
        "BENCH_TASK_SECONDS": str(entrant.task_seconds),
        "PYTHONPATH": f"{APPS}{os.pathsep}{library}",
    }
    command = [str(Path(sys.executable).with_name(program)), *arguments]
    with (home / "log").open("ab") as log:
        process = subprocess.Popen(command, cwd=home, env=environment, stdout=log, stderr=log, start_new_session=True)
    try:
        yield process
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def _processes(matches: Callable[[int], bool]) -> list[int]:
    found = []
    for pid in (int(path.name) for path in Path("/proc").glob("[0-9]*")):
        # The process may have exited since it was listed.
        with suppress(OSError):
            if matches(pid):
                found.append(pid)
    return found


def _copy_unless_socket(source: str, target: str) -> None:
    if not Path(source).is_socket():
        shutil.copy2(source, target)


def _log_tail(home: Path) -> str:
    return (home / "log").read_text(errors="replace")[-2000:]
