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

    def add(self, event: str, **details: object) -> None:
        """Append an event."""
        with self._lock, self._file.open("a") as file:
            file.write(json.dumps({"event": event, **details}) + "\n")

    def read(self, *events: str) -> list[dict[str, Any]]:
        """Return the events with these names, or all events, oldest first."""
        *lines, _unfinished = self._file.read_text().split("\n")
        return [entry for entry in map(json.loads, lines) if not events or entry["event"] in events]
