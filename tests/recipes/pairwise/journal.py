"""What an application did, in a file that outlives a killed worker."""

from __future__ import annotations

import json
import threading
from pathlib import Path
from typing import Any


class Journal:
    """An append-only list of events. Any thread may use it, but only one process writes at a time."""

    def __init__(self, directory: Path) -> None:
        self._file = directory / "journal.jsonl"
        self._file.touch()
        self._lock = threading.Lock()
        self._entries: list[dict[str, Any]] = []
        self._bytes_read = 0

    def add(self, event: str, **details: object) -> None:
        """Append an event."""
        with self._lock, self._file.open("a") as file:
            file.write(json.dumps({"event": event, **details}) + "\n")

    def read(self, *events: str) -> list[dict[str, Any]]:
        """Return the events with these names, or all events, oldest first."""
        with self._lock:
            if self._file.stat().st_size > self._bytes_read:
                *lines, _unfinished = self._file.read_bytes()[self._bytes_read :].split(b"\n")
                self._entries += map(json.loads, lines)
                self._bytes_read += sum(len(line) + 1 for line in lines)
            return [entry for entry in self._entries if not events or entry["event"] in events]
