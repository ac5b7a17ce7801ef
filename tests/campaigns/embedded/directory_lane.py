"""One data directory that is copied, restored, moved and deleted at random, under its server and its users."""

from __future__ import annotations

import errno
import itertools
import os
import random
import shutil
import subprocess
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from kvserver.system.embedded_files import IDLE_VARIABLE
from recipes.sync import Client, ClientError
from tests.campaigns.embedded.lane import PATIENCE_SECONDS
from tests.support.embedded import end_servers
from tests.support.waiting import until

IDLE_SECONDS = 30.0
"""The server outlives its users, as it does when an operator stops the application and then touches the files."""

LOCK_FILES = ("embedded/server.lock", "embedded/users.lock", "member/lock", "member/wal/lock")


def _client(data_dir: Path) -> Client:
    return Client(f"embedded:{data_dir}", timeout=PATIENCE_SECONDS)


def _stored(data_dir: Path) -> set[str]:
    """Return the keys. It fails if the store does not open."""
    with _client(data_dir) as kv:
        return {item.key for item in kv.range("key-", prefix=True, keys_only=True)}


def _copy(source: Path, target: Path) -> None:
    subprocess.run(["cp", "-a", f"{source}/.", target], check=True)


class DirectoryLane:
    """Runs one event at a time. A write may be lost only if it began before the end of a restore or a deletion."""

    def __init__(self, data_dir: Path, seed: str) -> None:
        self.events: Counter[str] = Counter()
        self.writes = 0
        self._data_dir = data_dir
        self._rng = random.Random(seed)
        self._numbers = itertools.count()
        self._expected: set[str] = set()
        self._backups: list[tuple[Path, set[str]]] = []
        self._began_at: dict[str, float] = {}
        """The start of each acknowledged write of this round."""
        self._moved: Path | None = None

    def run(self, count: int) -> None:
        """Run about this many events, with every kind equally often."""
        kinds: dict[str, Callable[[], set[str] | None]] = {
            "copy put back in place": self._restore_in_place,
            "copy renamed into place": self._restore_by_rename,
            "directory moved away": self._move,
            "directory deleted": self._delete,
            "lock files deleted": self._delete_locks,
            "lock files replaced": self._replace_locks,
        }
        self._back_up()
        while True:
            for name in self._rng.sample(list(kinds), len(kinds)):
                if self.events.total() >= count:
                    return
                self._run_round(name, kinds[name])
                if self._rng.random() < 0.2:
                    self._back_up()

    def _run_round(self, name: str, event: Callable[[], set[str] | None]) -> None:
        """Run an event, which returns the keys that it has put into the store's place, or None if the store stays."""
        self._began_at = {}
        self._moved = None
        writers = self._rng.randint(0, 3)
        with self._writing(writers):
            time.sleep(self._rng.uniform(0, 0.05))
            replacement = event()
            ended_at = time.monotonic()
            # Start one more client after the event. It may still connect to the old server.
            with self._writing(1):
                pass
        acknowledged = set(self._began_at)
        stored = _stored(self._data_dir)
        if self._moved is not None:
            elsewhere = _stored(self._moved)
            end_servers(self._moved)
            self._require((self._expected | acknowledged) - elsewhere, stored, name)
            shutil.rmtree(self._moved)
        if replacement is None:
            self._require(self._expected | acknowledged, stored, name)
        else:
            self._require(replacement | {key for key in acknowledged if self._began_at[key] > ended_at}, stored, name)
            assert not stored & (self._expected - replacement), f"{name}: the old server is still serving"
        # Sometimes restart the server, because one that missed the event would still serve all keys from memory.
        if self._rng.random() < 0.5:
            end_servers(self._data_dir)
            self._require(stored, _stored(self._data_dir), f"{name}, then a restart")
        self._expected = stored
        self.writes += len(acknowledged)
        self.events[f"{name}, {'under writers' if writers else 'server idle'}"] += 1

    def _require(self, keys: set[str], stored: set[str], name: str) -> None:
        assert keys <= stored, f"{name}: acknowledged writes were lost in {self._data_dir}: {sorted(keys - stored)}"

    @contextmanager
    def _writing(self, count: int) -> Iterator[None]:
        """Run writers. Each has a write acknowledged before the block, and another that began after it."""
        stopping = threading.Event()
        started = [threading.Event() for _ in range(count)]
        with ThreadPoolExecutor() as pool:
            writers = [pool.submit(self._write, each, stopping) for each in started]
            try:
                until(lambda: all(each.is_set() for each in started) or any(each.done() for each in writers))
                yield
            finally:
                stopping.set()
            for writer in writers:
                writer.result()

    def _write(self, started: threading.Event, stopping: threading.Event) -> None:
        succeeded_at = time.monotonic()
        with _client(self._data_dir) as kv:
            while True:
                is_last = stopping.is_set()
                key = f"key-{next(self._numbers)}"
                began_at = time.monotonic()
                try:
                    kv.put(key, "")
                except ClientError:
                    # The put can fail if its response is lost, or if a server starts on a partly deleted or restored
                    # directory.
                    if began_at > succeeded_at + PATIENCE_SECONDS:
                        raise
                else:
                    self._began_at[key] = began_at
                    succeeded_at = began_at
                    started.set()
                    if is_last:
                        return
                time.sleep(0.002)

    def _new_path(self, kind: str) -> Path:
        return self._data_dir.with_name(f"{self._data_dir.name}.{kind}-{next(self._numbers)}")

    def _back_up(self) -> None:
        """Copy the directory while no write is in flight, with or without a snapshot and a running server."""
        path = self._new_path("copy")
        with _client(self._data_dir) as kv:
            kv.put(key := f"key-{next(self._numbers)}", "")
            self._expected.add(key)
            if self._rng.random() < 0.5:
                kv.maintenance.defragment()
        is_running = self._rng.random() < 0.5
        if not is_running:
            end_servers(self._data_dir)
        try:
            _copy(self._data_dir, path)
        except subprocess.CalledProcessError:
            # The server deleted an old snapshot during the copy, so copy again.
            shutil.rmtree(path)
            _copy(self._data_dir, path)
        # Leave the socket out of the backup, because `cp` cannot restore it while a new server is binding the same
        # path.
        (path / "embedded" / "socket").unlink()
        self._backups.append((path, set(self._expected)))
        if len(self._backups) > 3:
            shutil.rmtree(self._backups.pop(0)[0])
        self.events[f"copy taken, server {'running' if is_running else 'killed'}"] += 1
        _stored(self._data_dir)

    def _restore_in_place(self) -> set[str]:
        path, keys = self._rng.choice(self._backups)
        _copy(path, self._data_dir)
        return keys

    def _restore_by_rename(self) -> set[str]:
        path, keys = self._rng.choice(self._backups)
        staged = self._new_path("staged")
        _copy(path, staged)
        while True:
            self._delete()
            try:
                staged.rename(self._data_dir)
            except OSError as error:
                # ENOTEMPTY means that a client has created a new store in the meantime, so delete that store and retry.
                if error.errno != errno.ENOTEMPTY:
                    raise
            else:
                return keys

    def _move(self) -> set[str]:
        self._moved = self._data_dir.rename(self._new_path("moved"))
        return set()

    def _delete(self) -> set[str]:
        """Repeat ``rm``, as an operator would, if a process has created a file behind it."""
        until(lambda: subprocess.run(["rm", "-rf", self._data_dir], capture_output=True).returncode == 0)
        return set()

    def _some_lock_files(self) -> list[Path]:
        return [self._data_dir / name for name in self._rng.sample(LOCK_FILES, self._rng.randint(1, len(LOCK_FILES)))]

    def _delete_locks(self) -> None:
        for path in self._some_lock_files():
            path.unlink(missing_ok=True)

    def _replace_locks(self) -> None:
        for path in self._some_lock_files():
            replacement = self._new_path("lock")
            replacement.touch()
            replacement.replace(path)


def run_directory_lane(data_dir: Path, seed: str, events: int) -> tuple[Counter[str], int]:
    """Return the events and the number of acknowledged writes."""
    os.environ[IDLE_VARIABLE] = str(IDLE_SECONDS)
    lane = DirectoryLane(data_dir, seed)
    try:
        lane.run(events)
        return lane.events, lane.writes
    finally:
        end_servers(data_dir)
