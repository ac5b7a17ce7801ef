"""Records the recipes' metrics for Prometheus without OpenTelemetry, under the names that its exporter would use.

The instruments keep plain numbers, and a scrape converts them. The metric classes of ``prometheus_client`` would take a
lock for each value, and need the same labels in every call.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from copy import copy
from functools import cache, partial
from typing import Any

import prometheus_client
from prometheus_client import REGISTRY, CollectorRegistry, Metric

from kvserver.metrics import Histogram
from recipes._runtime.event_loops.concurrency import start_thread
from recipes._runtime.event_loops.forking import register_after_fork
from recipes._runtime.instruments import GAUGES, Gauge, Instruments, local_instruments, multiprocess_directory
from recipes.service.monitoring import multiprocess_metrics

PROCESS_LABEL = "recipes_process"
"""This label gives each process its own series. A sum over the processes would drop when one of them is replaced."""

_Labels = tuple[tuple[str, object], ...]


class _Instrument:
    """The base class of counters and histograms. It takes the same arguments as OpenTelemetry's meter."""

    def __init__(
        self, name: str, unit: str, description: str, explicit_bucket_boundaries_advisory: Sequence[float] = ()
    ) -> None:
        self._name = _prometheus_name(name, unit)
        self._description = description
        self._bounds = explicit_bucket_boundaries_advisory
        self._series: dict[_Labels, Histogram] = {}
        self._is_multiprocess = multiprocess_directory() is not None
        register_after_fork(self)

    def after_fork(self) -> None:
        """Reset all values in a forked child, because the parent reports its own."""
        # Reset the series in place, because callers keep the functions that `recorder` has returned for them.
        for series in self._series.values():
            series.counts = [0] * len(series.counts)
            series.total = 0.0

    def recorder(self, attributes: Mapping[str, object]) -> Callable[[float], None]:
        """Return the function that records a value with these labels."""
        labels = tuple(attributes.items())
        series = self._series.get(labels) or self._series.setdefault(labels, Histogram(self._bounds))
        return partial(self._record_in_file, series, labels) if self._is_multiprocess else series.observe

    def _record_in_file(self, series: Histogram, attributes: _Labels, value: float) -> None:
        series.observe(value)
        write = partial(multiprocess_metrics.write, name=self._name, documentation=self._description)
        if self._bounds:
            write(prometheus_client.Histogram, "observe", _prometheus_labels(attributes), value, buckets=series.bounds)
        else:
            write(prometheus_client.Counter, "inc", _prometheus_labels(attributes), value)


class _Counter(_Instrument):
    def add(self, amount: float, attributes: Mapping[str, object] | None = None) -> None:
        self.recorder(attributes or {})(amount)

    def family(self) -> Metric:
        family = Metric(self._name, self._description, "counter")
        for labels, series in self._series.copy().items():
            family.add_sample(f"{self._name}_total", _prometheus_labels(labels), series.total)
        return family


class _Histogram(_Instrument):
    def record(self, amount: float, attributes: Mapping[str, object]) -> None:
        self.recorder(attributes)(amount)

    def family(self) -> Metric:
        family = Metric(self._name, self._description, "histogram")
        for attributes, series in self._series.copy().items():
            labels = _prometheus_labels(attributes)
            buckets = series.buckets()
            for bound, count in buckets:
                # Write a bound as prometheus_client does: "1.0", and not "1".
                text = f"{bound}.0" if bound.isdecimal() else bound
                family.add_sample(f"{self._name}_bucket", {**labels, "le": text}, count)
            family.add_sample(f"{self._name}_count", labels, buckets[-1][1])
            family.add_sample(f"{self._name}_sum", labels, series.total)
        return family


class _Meter:
    """Stands in for OpenTelemetry's meter."""

    create_counter = _Counter
    create_histogram = _Histogram


def begin_recording() -> Instruments:
    """Record this process's metrics from now on. Idempotent."""
    meter: Any = _Meter()
    return local_instruments(meter)


@cache
def begin_writing_gauges(directory: str, pid: int) -> None:
    """Keep this process's gauges current in the files. Only the first call with a ``pid`` has an effect."""
    poll = partial(multiprocess_metrics.poll_gauges, directory, lambda: map(_read_gauge, GAUGES))
    start_thread(poll, "recipes-gauges")


def collect() -> list[Metric]:
    """Return the application's metrics and the recipes'. This runs the application's collectors."""
    # OpenTelemetry's exporter may have put the recipes' metrics into the default registry too. Prefer those, because
    # they may include series that other libraries add to a metric such as messaging_process_duration_seconds.
    families = list(REGISTRY.collect())
    return families + _collect_own(unless_in=families)


def _collect_own(unless_in: Iterable[Metric] = ()) -> list[Metric]:
    taken = {family.name for family in unless_in}
    own = [*(instrument.family() for instrument in vars(begin_recording()).values()), *map(_read_gauge, GAUGES)]
    return [family for family in own if family.name not in taken]


def merge(by_process: Mapping[int, Iterable[Metric]]) -> list[Metric]:
    """Return the metrics of several processes, with each one's number as a label."""
    merged: dict[str, Metric] = {}
    for number, families in by_process.items():
        for family in families:
            if family.name not in merged:
                merged[family.name] = copy(family)
                merged[family.name].samples = []
            for sample in family.samples:
                labels = {**sample.labels, PROCESS_LABEL: str(number)}
                merged[family.name].samples.append(sample._replace(labels=labels))
    return list(merged.values())


class Collector:
    """A collector for ``prometheus_client`` that calls a function."""

    def __init__(self, read: Callable[[], Iterable[Metric]]) -> None:
        self._read = read

    def collect(self) -> Iterable[Metric]:
        """Return the current metrics."""
        return self._read()


class ProcessRegistry(CollectorRegistry):
    """Collects the metrics of the process that handles the scrape; see ``Service.metrics``."""

    def __init__(self) -> None:
        super().__init__()
        begin_recording()

    def collect(self) -> list[Metric]:
        """Return the metrics of the added collectors, of the application and of the recipes."""
        added = list(super().collect())
        # Omit the application's metrics if this registry is part of the default registry, which reports them already. A
        # registry has no public way to list its collectors.
        application = [] if self in REGISTRY._collector_to_names else list(REGISTRY.collect())
        own = [] if _has_multiprocess_collector() else _collect_own(unless_in=application)
        return [*added, *merge({os.getpid(): [*application, *own]})]

    def describe(self) -> list[Metric]:
        """Return the recipes' metrics. Without this, the default registry would call ``collect`` under its lock."""
        return [] if _has_multiprocess_collector() else _collect_own()

    def restricted_registry(self, names: Iterable[str]) -> Any:
        """Return a collector of only the samples with these names, as a scrape with ``?name[]=`` asks for."""
        wanted = set(names)

        def restrict(family: Metric) -> Metric:
            restricted = copy(family)
            restricted.samples = [sample for sample in family.samples if sample.name in wanted]
            return restricted

        return Collector(lambda: [family for family in map(restrict, self.collect()) if family.samples])


def _has_multiprocess_collector() -> bool:
    # Check for the import, not for a collector, because the application may create a collector for each scrape.
    return multiprocess_directory() is not None and "prometheus_client.multiprocess" in sys.modules


def _read_gauge(gauge: Gauge) -> Metric:
    family = Metric(_prometheus_name(gauge.name, gauge.unit), gauge.description, "gauge")
    for value, attributes in gauge.read():
        family.add_sample(family.name, _prometheus_labels(attributes.items()), value)
    return family


def _prometheus_name(name: str, unit: str = "") -> str:
    return name.replace(".", "_") + ("_seconds" if unit == "s" else "")


def _prometheus_labels(attributes: Iterable[tuple[str, object]]) -> dict[str, str]:
    return {_prometheus_name(name): str(value) for name, value in attributes}
