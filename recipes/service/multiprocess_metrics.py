"""Writes the recipes' metrics to the files of ``prometheus_client``'s multiprocess mode.

The application's ``MultiProcessCollector`` then serves them for all workers. A counter or a histogram is written with
each value, so a killed worker loses none. A gauge has no events, so each started service's process polls it.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from prometheus_client import Gauge, Metric
from prometheus_client.multiprocess import mark_process_dead

from recipes._runtime.event_loops.concurrency import start_thread
from recipes._runtime.loggers import get_logger
from recipes.discovery.process_identity import pid_has_exited

logger = get_logger(__name__)

POLL_SECONDS = 1.0
"""How often a process writes its gauges, and removes those of dead processes."""


class MetricFiles:
    """This process's series in a directory of metrics. Safe on any thread."""

    def __init__(self, directory: str) -> None:
        self._directory = directory
        self._writers: dict[tuple[str, ...], Callable[[float], None]] = {}
        self._polling_pid = 0
        self._has_failed = False
        # Make a fork wait for the write in progress. The child would inherit prometheus_client's lock as held.
        self._lock = threading.RLock()
        if hasattr(os, "register_at_fork"):
            release = self._lock.release
            os.register_at_fork(before=self._lock.acquire, after_in_parent=release, after_in_child=release)

    def writer(self, create: Callable[..., Any], method: str, name: str, labels: dict[str, str]) -> Callable[..., None]:
        """Return a function that calls ``method`` on a series. ``create`` makes a metric of ``prometheus_client``."""
        key = (name, *labels, *labels.values())

        def write(value: float) -> None:
            if key not in self._writers:
                # Give each series its own metric, because only some series of a name have a label for the error.
                metric = create(name, labelnames=list(labels), registry=None)
                self._writers[key] = getattr(metric.labels(*labels.values()) if labels else metric, method)
            self._writers[key](value)

        return partial(self._write, write)

    def _write(self, write: Callable[[float], None], value: float) -> None:
        with self._lock:
            try:
                if not self._has_failed:
                    write(value)
            except OSError as error:
                self._has_failed = True
                logger.warning("this process no longer writes its metrics to PROMETHEUS_MULTIPROC_DIR: %s", error)

    def poll_gauges(self, read: Callable[[], Iterable[Metric]]) -> None:
        """Keep this process's gauges current until it exits. Idempotent."""
        if self._polling_pid != os.getpid():
            self._polling_pid = os.getpid()
            start_thread(partial(self._poll, read), "recipes-gauges")

    def _poll(self, read: Callable[[], Iterable[Metric]]) -> None:
        known: dict[object, Callable[[float], None]] = {}
        while True:
            values: dict[object, float] = {}
            for family in read():
                create = partial(Gauge, documentation=family.documentation, multiprocess_mode="livemax")
                for sample in family.samples:
                    key = (sample.name, *sample.labels.values())
                    known[key] = self.writer(create, "set", sample.name, sample.labels)
                    values[key] = sample.value
            # A series cannot be deleted from a file, so one that has ended becomes 0.
            for series, write in known.items():
                write(values.get(series, 0))
            self._remove_dead_gauges()
            time.sleep(POLL_SECONDS)

    def _remove_dead_gauges(self) -> None:
        """Do what ``prometheus_client`` expects of a server's hook, because uvicorn has no hook for a worker's exit."""
        for path in Path(self._directory).glob("gauge_livemax_*.db"):
            if pid_has_exited(pid := path.stem.rpartition("_")[2]):
                # Another worker may be removing the same files, or they may belong to another user.
                with suppress(FileNotFoundError, PermissionError):
                    mark_process_dead(pid, self._directory)  # type: ignore[no-untyped-call]
