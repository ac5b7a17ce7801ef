"""Counts the servers of a data directory, all the time."""

from __future__ import annotations

import threading
from pathlib import Path
from typing import Self

from tests.support.embedded import server_processes

INTERVAL_SECONDS = 0.05
"""Much shorter than the imports of a second server would take."""


class Census:
    """A context manager that records the highest number of servers in ``servers_max``."""

    def __init__(self, data_dir: Path) -> None:
        self.servers_max = 0
        self._data_dir = data_dir
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopped.set()
        self._thread.join()

    def _run(self) -> None:
        while not self._stopped.wait(INTERVAL_SECONDS):
            sessions = set(server_processes(self._data_dir).values())
            self.servers_max = max(self.servers_max, len(sessions))
