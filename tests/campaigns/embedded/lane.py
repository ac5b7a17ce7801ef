"""One data directory under random kills. The users are forks of the lane's process, which saves their imports."""

from __future__ import annotations

import itertools
import multiprocessing
import os
import random
import signal
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from multiprocessing.process import BaseProcess
from pathlib import Path

from kvserver.system.embedded_files import EmbeddedFiles
from recipes.sync import Client, OutcomeUnknownError
from tests.support.embedded import end_servers, server_processes
from tests.support.waiting import until

IDLE_SECONDS = 0.1
"""The servers' wait for another user."""

PATIENCE_SECONDS = 120.0

WRITES = 30
"""By each user."""

SERVER_PHASES = ("starting", "serving", "exiting")


def _use(data_dir: Path, name: str, journal: Path) -> None:
    """Write keys, and record each acknowledged one. Any error but a lost response fails the campaign."""
    with Client(f"embedded:{data_dir}", timeout=PATIENCE_SECONDS) as kv, journal.open("ab", buffering=0) as file:
        for number in range(WRITES):
            key = f"{name}/{number}"
            with suppress(OutcomeUnknownError):
                kv.put(key, key)
                file.write(f"{key}\n".encode())


class Lane:
    """Runs rounds of users and kills. ``kills`` counts those that hit a live process, by victim and server phase."""

    def __init__(self, data_dir: Path, seed: str) -> None:
        self.kills: Counter[str] = Counter()
        self._data_dir = data_dir
        self._journal = data_dir.with_suffix(".acknowledged")
        self._journal.touch()
        self._socket = EmbeddedFiles(str(data_dir)).socket
        self._rng = random.Random(seed)
        self._users: list[BaseProcess] = []
        self._user_count = 0
        self._start_seconds = 0.5

    def run_round(self, phase: str) -> None:
        """Bring a new server into a phase and kill it, or users, or both. Then check that nothing is left running."""
        began = time.monotonic()
        journal_size = self._journal.stat().st_size
        self._add_users(self._rng.randint(1, 4))
        if phase == "starting":
            time.sleep(self._rng.uniform(0, self._start_seconds))
            servers = list(server_processes(self._data_dir))
        else:
            self._wait(lambda: self._journal.stat().st_size > journal_size, "no write was acknowledged")
            servers = list(server_processes(self._data_dir))
            self._start_seconds = time.monotonic() - began
            if phase == "serving":
                time.sleep(self._rng.uniform(0, 0.05))
            else:
                self._join_users()
                self._wait(lambda: not os.path.exists(self._socket), "the server did not begin to exit")
                time.sleep(self._rng.uniform(0, 0.002))

        victims = self._rng.choice(("server", "server", "users", "both"))
        if victims != "users":
            self._kill_servers(servers, phase)
        # In this phase, add users only after the kill, because forking a user takes longer than the server's exit.
        if phase == "exiting":
            self._add_users(self._rng.randint(0, 2))
        if victims != "server":
            self._kill_users(phase)
        self._join_users()
        self._wait_for_exit()

    def check_data(self) -> int:
        """Check that every acknowledged write is stored, and return their number."""
        acknowledged = set(self._journal.read_text().split())
        with Client(f"embedded:{self._data_dir}", timeout=PATIENCE_SECONDS) as kv:
            stored = {item.text for item in kv.range("user-", prefix=True)}
        assert not acknowledged - stored, f"acknowledged writes were lost: {sorted(acknowledged - stored)}"
        self._wait_for_exit()
        return len(acknowledged)

    def _add_users(self, count: int) -> None:
        for _ in range(count):
            self._user_count += 1
            arguments = (self._data_dir, f"user-{self._user_count}", self._journal)
            user = multiprocessing.get_context("fork").Process(target=_use, args=arguments, daemon=True)
            user.start()
            self._users.append(user)

    def _kill_servers(self, pids: list[int], phase: str) -> None:
        for pid in pids:
            with suppress(ProcessLookupError, FileNotFoundError):
                # Skip zombie processes, whose command line is empty.
                if Path(f"/proc/{pid}/cmdline").read_bytes():
                    os.kill(pid, signal.SIGKILL)
                    self.kills[f"server, {phase}"] += 1

    def _kill_users(self, phase: str) -> None:
        for user in self._rng.sample(self._users, min(len(self._users), self._rng.randint(1, 4))):
            user.kill()
            user.join()
            if user.exitcode == -signal.SIGKILL:
                self._users.remove(user)
                self.kills[f"user, server {phase}"] += 1

    def _join_users(self) -> None:
        while self._users:
            user = self._users.pop()
            user.join(2 * PATIENCE_SECONDS)
            assert user.exitcode == 0, f"a user that was not killed ended with {user.exitcode}"

    def _wait_for_exit(self) -> None:
        until(lambda: not server_processes(self._data_dir), "a server is left without users")

    def _wait(self, condition: Callable[[], object], failure: str) -> None:
        """Poll faster than ``until``: a server's exit takes only milliseconds."""
        deadline = time.monotonic() + PATIENCE_SECONDS
        while not condition():
            assert time.monotonic() < deadline, failure
            time.sleep(0.002)


def run_lane(data_dir: Path, seed: str, kills: int) -> tuple[Counter[str], int]:
    """Return the kills and the number of acknowledged writes."""
    lane = Lane(data_dir, seed)
    phases = itertools.cycle(SERVER_PHASES)
    try:
        while lane.kills.total() < kills:
            lane.run_round(next(phases))
        return lane.kills, lane.check_data()
    finally:
        for user in multiprocessing.active_children():
            user.kill()
            user.join()
        end_servers(data_dir)
