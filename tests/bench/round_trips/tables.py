"""The figures of a run as a table."""

from __future__ import annotations

from statistics import median
from typing import Any

from tests.bench.markdown import number, table

LABELS = {
    "start": "`start()` returns",
    "leading": "from `start()` until the leader's function runs",
    "first-message": "from `start()` until a waiting message is handled",
    "cold-first-message": "the same for a new consumer group",
    "lock-cycle": "acquire and release a free lock",
    "publish": "publish a message",
    "set-to-reader": "from `ConfigStore.update` to a reader's callback",
    "stop": "`stop()` returns",
}


def tables(run: dict[str, Any]) -> dict[str, str]:
    """Return the table by the name of its marker in the pages, given what ``--json`` writes."""
    releases: dict[str, list[dict[str, float]]] = run["round_trips"]
    lines = [
        [label, *(number(median(counts[step] for counts in rounds), 1) for rounds in releases.values())]
        for step, label in LABELS.items()
    ]
    return {"round-trips": table(["round trips", *(f"kvserver {version}" for version in releases)], lines)}
