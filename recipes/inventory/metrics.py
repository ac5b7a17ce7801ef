"""What a survey knows, as metrics for Prometheus. A scrape asks the cluster nothing.

The labels are ``prefix`` for the namespace and ``name``: Prometheus itself sets ``job``, and in Kubernetes also
``namespace`` and ``service``.
"""

from __future__ import annotations

import heapq
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from itertools import pairwise

from prometheus_client.core import Metric
from prometheus_client.registry import Collector

from recipes._base.instance import Status
from recipes.client.key_ranges import to_bytes
from recipes.inventory import statistics
from recipes.inventory.backlog import Pile
from recipes.inventory.catalog import Catalog, Resource
from recipes.inventory.key_classifier import RecipeKind
from recipes.inventory.live_catalog import Survey
from recipes.jobs.cron.missed_runs import MISSED

LOCKS_MAX = 100
"""Locks with series of their own, those held longest: a lock for each customer would flood Prometheus."""

GAUGES = {
    "up": "1 while the cluster is followed; otherwise all other metrics are left out.",
    "queue_items": "Items of a queue, with the inboxes of its pool, by state: waiting, later, in_work, failed.",
    "queue_idle_consumers": "Consumers that wait for an item.",
    "queue_oldest_waiting_seconds": "Age of the oldest item that is due and free.",
    "queue_oldest_claim_seconds": "For how long the oldest item in work has been that.",
    "pool_results": "Results that a pool of workers keeps.",
    "group_lag_messages": "Messages of a topic that a consumer group has not handled yet.",
    "group_lag_seconds": "Age of the oldest of those messages.",
    "group_retention_used_ratio": "That lag as a fraction of the topic's retention; from 1 on, messages are lost.",
    "group_lost_messages": "Messages that retention deleted before a consumer group had handled them.",
    "group_failed_messages": "Messages that a consumer group put aside.",
    "service_instances": "Instances of a service by state.",
    "locks": "Locks and elections that somebody holds.",
    "lock_held_seconds": "For how long the first in line has held a lock, or led.",
    "lock_contenders": "How many hold a lock or wait for it.",
    "timetable_running": "Runs of a job that are under way.",
    "timetable_last_run_timestamp_seconds": "The latest time that a process took.",
    "timetable_longest_gap_seconds": "The longest time between two of the runs that the store remembers.",
    "timetable_last_run_failed": "1 if the latest run that came to an end failed.",
    "config_refusals": "Processes that rejected the active version or the staged one.",
}
"""By name, without ``recipes_``."""

_Samples = Iterator[tuple[str, dict[str, str], float]]


class RecipeCollector(Collector):
    """The metrics of a survey; to be collected on the loop on which that runs.

    Args:
        survey: The survey.
        now: Seconds since 1970.
    """

    def __init__(self, survey: Survey, now: Callable[[], float] = time.time) -> None:
        self._survey = survey
        self._now = now

    def collect(self) -> Iterable[Metric]:
        """Return all metrics."""
        metrics = {name: Metric(f"recipes_{name}", text, "gauge") for name, text in GAUGES.items()}
        for name, labels, value in self._samples():
            valid = {label: to_bytes(text).decode(errors="backslashreplace") for label, text in labels.items()}
            metrics[name].add_sample(metrics[name].name, valid, round(value, 3))
        return metrics.values()

    def _samples(self) -> _Samples:
        survey, catalog, now = self._survey, self._survey.catalog, self._now()
        yield "up", {}, not survey.problem
        if survey.problem:
            return
        yield from _queues(catalog, now)
        for pool in catalog.all(RecipeKind.POOL):
            yield "pool_results", _labels(pool), pool.backlog.kept.size
        yield from _groups(catalog, now)
        yield from _services(catalog)
        yield from _locks(catalog, now)
        yield from _timetables(catalog)
        for configuration in catalog.all(RecipeKind.CONFIGURATION):
            refused = survey.refused.get(configuration.name)
            yield "config_refusals", {"name": configuration.name}, 0 if refused is None else len(refused.refusals)


def _labels(resource: Resource, **more: str) -> dict[str, str]:
    return {"prefix": resource.namespace, "name": resource.name, **more}


def _queues(catalog: Catalog, now: float) -> _Samples:
    """The inboxes of workers count toward their pool's queue: their names change with every restart."""
    with_inboxes: defaultdict[tuple[str, str], list[Resource]] = defaultdict(list)
    for queue in catalog.all(RecipeKind.QUEUE):
        with_inboxes[queue.namespace, queue.name.partition("@")[0] if queue.is_inbox else queue.name].append(queue)
    for (namespace, name), queues in with_inboxes.items():
        labels = {"prefix": namespace, "name": name}
        for state in ("waiting", "later", "in_work", "failed"):
            yield "queue_items", {**labels, "state": state}, sum(getattr(one.backlog.items, state) for one in queues)
        yield (
            "queue_idle_consumers",
            labels,
            sum(one.backlog.items.idle_consumers for one in queues if not one.is_inbox),
        )
        yield "queue_oldest_waiting_seconds", labels, max(statistics.longest_wait(one, now) for one in queues)
        yield "queue_oldest_claim_seconds", labels, max(statistics.longest_claim(one, now) for one in queues)


def _groups(catalog: Catalog, now: float) -> _Samples:
    for topic in catalog.all(RecipeKind.TOPIC):
        for group, lag in topic.backlog.lags.items():
            labels = _labels(topic, group=group)
            yield "group_lag_messages", labels, lag.messages
            yield "group_lag_seconds", labels, statistics.lag_seconds(topic, group, now)
            yield "group_retention_used_ratio", labels, statistics.retention_used(topic, group, now)
            yield "group_lost_messages", labels, statistics.lost_messages(topic, group)
            yield "group_failed_messages", labels, topic.backlog.dead.get(group, Pile()).size


def _services(catalog: Catalog) -> _Samples:
    for service in catalog.all(RecipeKind.SERVICE):
        counts = statistics.instances_by_status(service)
        for status in Status:
            yield "service_instances", _labels(service, state=status.value), counts[status.value]


def _locks(catalog: Catalog, now: float) -> _Samples:
    locks = catalog.all(RecipeKind.LOCK)
    yield "locks", {}, len(locks)
    for lock in heapq.nsmallest(LOCKS_MAX, locks, key=statistics.held_since):
        yield "lock_held_seconds", {"name": lock.name}, now - statistics.held_since(lock)
        yield "lock_contenders", {"name": lock.name}, len(lock.parts["contenders"])


def _timetables(catalog: Catalog) -> _Samples:
    for timetable in catalog.all(RecipeKind.TIMETABLE):
        labels = _labels(timetable)
        outcomes = statistics.outcomes(timetable)
        times = [run.due for run in outcomes]
        yield "timetable_running", labels, len(timetable.parts["claims"])
        yield "timetable_last_run_failed", labels, statistics.last_run_failed(timetable)
        if taken := [run.due for run in outcomes if run.state != MISSED]:
            yield "timetable_last_run_timestamp_seconds", labels, taken[-1]
        if len(times) > 1:
            yield "timetable_longest_gap_seconds", labels, max(after - before for before, after in pairwise(times))
