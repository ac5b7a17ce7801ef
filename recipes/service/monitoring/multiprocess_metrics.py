"""Writes the recipes' metrics to the files of ``prometheus_client``'s multiprocess mode."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any

from prometheus_client import Gauge, Metric

from recipes._runtime.loggers import get_logger
from recipes.discovery.process_identity import pid_has_exited

logger = get_logger(__name__)

POLL_SECONDS = 1.0

_has_failed = False

# Make a fork wait for the write in progress. The child would inherit prometheus_client's own lock as held.
_lock = threading.RLock()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_lock.acquire, after_in_parent=_lock.release, after_in_child=_lock.release)


def write(kind: Any, method: str, labels: dict[str, str], value: float, **options: object) -> None:
    """Call ``method`` on a series of the metric ``kind(**options)``. A file that cannot be written fails no call."""
    global _has_failed
    with _lock:
        try:
            if not _has_failed:
                getattr(_series(kind, tuple(labels.items()), **options), method)(value)
        except OSError as error:
            _has_failed = True
            logger.warning("this process no longer writes its metrics to PROMETHEUS_MULTIPROC_DIR: %s", error)


@cache
def _series(kind: Any, labels: tuple[tuple[str, str], ...], **options: object) -> Any:
    # Give each series its own metric, because only some series of a name have a label for the error.
    metric = kind(labelnames=list(dict(labels)), registry=None, **options)
    return metric.labels(**dict(labels)) if labels else metric


def poll_gauges(directory: str, read: Callable[[], Iterable[Metric]]) -> None:
    """Keep this process's gauges current, and remove those of dead processes, until this process exits."""
    known: dict[tuple[str, str, tuple[tuple[str, str], ...]], float] = {}
    while True:
        # A series cannot be deleted from a file, so one that has ended becomes 0.
        known = dict.fromkeys(known, 0)
        for family in read():
            for sample in family.samples:
                known[family.name, family.documentation, tuple(sample.labels.items())] = sample.value
        for (name, text, labels), value in known.items():
            write(Gauge, "set", dict(labels), value, name=name, documentation=text, multiprocess_mode="livemax")
        # prometheus_client leaves this to a hook of the server, but uvicorn has no hook for a worker's exit.
        for path in Path(directory).glob("gauge_livemax_*.db"):
            if pid_has_exited(path.stem.rpartition("_")[2]):
                # Another worker may be removing the same file, or it may belong to another user.
                with suppress(FileNotFoundError, PermissionError):
                    path.unlink()
        time.sleep(POLL_SECONDS)
