"""Applications for the tests: ``python -m tests.embedded.programs NAME DIRECTORY``."""

from __future__ import annotations

import asyncio
import multiprocessing
import os
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from multiprocessing.synchronize import Barrier
from pathlib import Path

from kvserver.system.embedded_files import EmbeddedFiles
from recipes import Client as AsyncClient
from recipes.client.server_clock import clock_of
from recipes.sync import Client, Lock, OutcomeUnknownError, Put, SessionLostError
from tests.platforms import macos
from tests.support.embedded import is_locked, kill_server, server_pid, start_count
from tests.support.waiting import until

PROCESSES = 12
INCREMENTS = 5
KILL_AT_COUNTS = (10, 35)


def _client(data_dir: Path) -> Client:
    return Client(f"embedded:{data_dir}", timeout=120)


def _increment(data_dir: Path, barrier: Barrier) -> None:
    barrier.wait()
    with _client(data_dir) as kv:
        for _ in range(INCREMENTS):
            with Lock(kv, "lock", ttl=300) as held:
                item = kv.get("count")
                count = 0 if item is None else int(item.text)
                if count in KILL_AT_COUNTS:
                    kill_server(data_dir)
                write = Put("count", str(count + 1))
                try:
                    result = kv.txn(when=[held.guard()], then=[write])
                except OutcomeUnknownError:
                    # The write went to the killed server. Repeating it is safe, because it is idempotent under the
                    # lock.
                    result = kv.txn(when=[held.guard()], then=[write])
                assert result.succeeded, "the lock did not survive"


def count(data_dir: Path) -> None:
    """Start twelve processes at the same instant. They count under a lock, and kill the server while they hold it."""
    context = multiprocessing.get_context("fork")
    barrier = context.Barrier(PROCESSES)
    workers = [context.Process(target=_increment, args=(data_dir, barrier)) for _ in range(PROCESSES)]
    for worker in workers:
        worker.start()
    for worker in workers:
        worker.join()
    assert [worker.exitcode for worker in workers] == [0] * PROCESSES


def hold(data_dir: Path) -> None:
    """Be a user until standard input ends."""
    with _client(data_dir) as kv:
        kv.put("holder", "here")
        print("connected", flush=True)
        sys.stdin.read()


def fork(data_dir: Path) -> None:
    """Check that parent and child count as users independently."""
    users_lock = EmbeddedFiles(str(data_dir)).users_lock
    kv = _client(data_dir)
    kv.put("parent", "1")
    context = multiprocessing.get_context("fork")
    here, there = context.Pipe()

    def child() -> None:
        there.send("forked")
        there.recv()
        kv.put("child", "1")
        there.send("written")
        there.recv()

    process = context.Process(target=child, daemon=True)
    process.start()
    here.recv()
    assert is_locked(users_lock), "the child released its parent's lock"
    kv.close()
    assert not is_locked(users_lock), "the child inherited its parent's lock"
    here.send("write")
    here.recv()
    assert is_locked(users_lock), "the child is not a user"
    here.send("exit")
    process.join()


def restart(data_dir: Path) -> None:
    """Read a key again after killing the server."""
    with _client(data_dir) as kv:
        kv.put("key", "value")
        kill_server(data_dir)
        print(kv.get("key").text)


def init(data_dir: Path) -> None:
    """As process 1, check that no server remains as a zombie, whichever process has started it."""
    assert os.getpid() == 1
    kvctl = [sys.executable, "-m", "recipes.ctl", "--endpoints", f"embedded:{data_dir}", "--command-timeout=120s"]
    subprocess.run([*kvctl, "put", "key", "value"], check=True)
    with _client(data_dir) as kv:
        for _ in ("kvctl", "this process"):
            kv.get("key")
            process = Path(f"/proc/{server_pid(data_dir)}")
            kill_server(data_dir)
            until(lambda process=process: not process.exists(), "the server is a zombie")


def wait_for_children(data_dir: Path) -> None:
    """Use the store, wait until there is no child left, and use it again."""
    with _client(data_dir) as kv:
        kv.put("key", "value")
        with suppress(ChildProcessError):
            while True:
                os.wait()
        print(kv.get("key").text, start_count(data_dir))


def sleep(data_dir: Path) -> None:
    """In the simulation of macOS, let the machine sleep while this process holds a lock."""

    async def estimate_after_sleep() -> float:
        async with AsyncClient(f"embedded:{data_dir}", timeout=120) as kv:
            before = await clock_of(kv).time()
            await asyncio.to_thread(Path(os.environ[macos.SLEPT_VARIABLE]).touch)
            return clock_of(kv).estimate() - before

    with _client(data_dir) as kv, suppress(SessionLostError), Lock(kv, "lock", ttl=3600) as held:
        kv.put("expiring", "value", lease=kv.grant_lease(3600))
        assert asyncio.run(estimate_after_sleep()) >= macos.SLEEP_SECONDS
        assert held.lost.is_set()
    with _client(data_dir) as kv:
        until(lambda: kv.get("expiring") is None, "the server's lease clock stopped during the sleep")


PROGRAMS: dict[str, Callable[[Path], None]] = {
    each.__name__: each for each in (count, hold, fork, restart, init, wait_for_children, sleep)
}


def command(name: str, data_dir: Path) -> list[str]:
    """Return the command that runs a program."""
    return [sys.executable, "-m", "tests.embedded.programs", name, str(data_dir)]


if __name__ == "__main__":
    PROGRAMS[sys.argv[1]](Path(sys.argv[2]))
