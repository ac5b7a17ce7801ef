"""Exports a live catalog as Prometheus metrics. A scrape sends no requests to the cluster.

The labels are ``prefix`` (the namespace) and ``name``, because Prometheus itself sets ``job`` and, in Kubernetes,
``namespace`` and ``service``.
"""

from __future__ import annotations

import heapq
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator

from prometheus_client.core import Metric
from prometheus_client.registry import Collector

from recipes._runtime.instance import Status
from recipes.client.key_ranges import to_bytes
from recipes.ctl.inventory.backlogs.backlog import Retained
from recipes.ctl.inventory.backlogs.group_state import PAUSED
from recipes.ctl.inventory.catalog import Catalog, Resource
from recipes.ctl.inventory.live import statistics
from recipes.ctl.inventory.live.live_catalog import LiveCatalog
from recipes.ctl.inventory.live.queue_activity import states_in
from recipes.ctl.inventory.reading.key_classifier import RecipeKind
from recipes.ctl.inventory.workers import problems_in
from recipes.jobs.cron.missed_runs import MISSED

LOCKS_MAX = 100
"""Only the longest-held locks get their own series. A lock per customer would cause excessive cardinality."""

GAUGES = {
    "up": "1 while the exporter is in sync with the cluster; otherwise all other metrics are omitted.",
    "queue_items": "Items in a queue, including its pool's inboxes, by state: waiting, later, in_work, failed.",
    "queue_idle_consumers": "Consumers waiting for an item.",
    "queue_without_worker": "1 if a queue has ready items and no worker, idle or busy.",
    "queue_paused": "1 while a queue is paused.",
    "queue_retrying_items": "Those of the items in the state later that wait for a retry.",
    "queue_failing": "1 if a queue's recent attempts have all failed.",
    "queue_slots_busy": "1 if a queue's items have waited ten seconds for a free slot.",
    "queue_stalled": "1 if those slots have started no item for a minute.",
    "queue_oldest_waiting_seconds": "Age of the oldest ready item.",
    "queue_oldest_claim_seconds": "Age of the oldest claim on an item.",
    "pool_results": "Results retained by a worker pool.",
    "group_lag_messages": "Messages that a consumer group has not processed yet.",
    "group_lag_seconds": "Age of the oldest message that a consumer group has not processed yet.",
    "group_stuck": "1 if a consumer group has waiting messages, and no member or no progress for a minute.",
    "group_paused": "1 while a consumer group is paused.",
    "group_retention_used_ratio": "Consumer group lag as a fraction of the topic's retention. Messages are lost at 1.",
    "group_capacity_used_ratio": "Consumer group backlog as a fraction of the topic's capacity. Publishes fail at 1.",
    "group_lost_messages": "Messages that retention deleted before a consumer group processed them.",
    "group_failed_messages": "Dead letters of a consumer group.",
    "service_instances": "Instances of a service by state.",
    "service_problems": "Problems that the processes of a service report, by kind.",
    "locks": "Locks and elections that are currently held.",
    "lock_held_seconds": "Time since the current holder acquired the lock or became leader.",
    "lock_contenders": "Holders and waiters of a lock.",
    "timetable_running": "Runs of a cron job in progress.",
    "timetable_last_run_timestamp_seconds": "Scheduled time of the latest run that a process claimed.",
    "timetable_longest_gap_seconds": "Longest interval between consecutive recorded runs. Omitted for unused jobs.",
    "timetable_last_run_failed": "1 if the latest completed run failed, and the job still has a worker.",
    "timetable_workers": "Processes that can run a cron job, apart from loops that iterate over it.",
    "timetable_overdue_seconds": "Time since a run was due without any worker. Returns to 0 after a day.",
    "task_schedules": "Stored schedules of a task.",
    "task_schedules_overdue_seconds": "Time since a stored schedule was due to be enqueued. Returns to 0 after a day.",
    "config_refusals": "Processes that rejected the active version or the canary version.",
}
"""Help texts by metric name, without the ``recipes_`` prefix."""

ITEM_STATES = {"waiting": "queued", "later": "delayed", "in_work": "running", "failed": "dead"}
"""Maps each value of the metric's state label to the job state that it stands for."""

_Samples = Iterator[tuple[str, dict[str, str], float]]


class RecipeCollector(Collector):
    """A Prometheus collector for a live catalog. Collect it on the catalog's event loop.

    Args:
        live: The live catalog.
        now: Returns the Unix time.
    """

    def __init__(self, live: LiveCatalog, now: Callable[[], float] = time.time) -> None:
        self._live = live
        self._now = now

    def collect(self) -> Iterable[Metric]:
        """Return all metrics."""
        metrics = {name: Metric(f"recipes_{name}", text, "gauge") for name, text in GAUGES.items()}
        for name, labels, value in self._samples():
            valid = {label: to_bytes(text).decode(errors="backslashreplace") for label, text in labels.items()}
            metrics[name].add_sample(metrics[name].name, valid, round(value, 3))
        return metrics.values()

    def _samples(self) -> _Samples:
        live = self._live
        catalog = self._live.catalog
        now = self._now()
        yield "up", {}, not live.problem
        if live.problem:
            return
        yield from _queues(catalog, now)
        for pool in catalog.all(RecipeKind.POOL):
            yield "pool_results", _labels(pool), pool.backlog.kept.size
        yield from _groups(catalog, now)
        yield from _services(catalog)
        yield from _locks(catalog, now)
        yield from _cron_jobs(catalog, now)
        for configuration in catalog.all(RecipeKind.CONFIGURATION):
            refused = live.refused.get(configuration.name)
            yield "config_refusals", {"name": configuration.name}, 0 if refused is None else len(refused.refusals)


def _labels(resource: Resource, **more: str) -> dict[str, str]:
    return {"prefix": resource.namespace, "name": resource.name, **more}


def _queues(catalog: Catalog, now: float) -> _Samples:
    """Worker inboxes count toward their pool's queue, because their names change with every restart."""
    with_inboxes: defaultdict[tuple[str, str], list[Resource]] = defaultdict(list)
    for queue in catalog.all(RecipeKind.QUEUE):
        with_inboxes[queue.namespace, queue.name.partition("@")[0] if queue.is_inbox else queue.name].append(queue)
    all_states = states_in(catalog, now)
    for (namespace, name), queues in with_inboxes.items():
        labels = {"prefix": namespace, "name": name}
        for label, state in ITEM_STATES.items():
            yield "queue_items", {**labels, "state": label}, sum(getattr(one.backlog.items, state) for one in queues)
        yield (
            "queue_idle_consumers",
            labels,
            sum(one.backlog.items.idle_consumers for one in queues if not one.is_inbox),
        )
        states = [all_states[queue] for queue in queues]
        busy = [state.busy for state in states if state.busy is not None]
        yield "queue_without_worker", labels, any(state.no_worker is not None for state in states)
        yield "queue_retrying_items", labels, sum(state.retrying for state in states)
        yield "queue_failing", labels, any(state.is_failing for state in states)
        yield "queue_slots_busy", labels, bool(busy)
        yield "queue_stalled", labels, any(slots.is_stalled for slots in busy)
        yield "queue_paused", labels, any(one.backlog.items.pause is not None for one in queues if not one.is_inbox)
        yield "queue_oldest_waiting_seconds", labels, max(state.waiting_seconds for state in states)
        yield "queue_oldest_claim_seconds", labels, max(statistics.longest_claim(one, now) for one in queues)


def _groups(catalog: Catalog, now: float) -> _Samples:
    for topic in catalog.all(RecipeKind.TOPIC):
        states = statistics.group_states(catalog, topic, now)
        for group, lag in topic.backlog.lags.items():
            labels = _labels(topic, group=group)
            yield "group_lag_messages", labels, lag.messages
            yield "group_lag_seconds", labels, statistics.lag_seconds(topic, group, now)
            yield "group_stuck", labels, states[group].is_stuck
            yield "group_paused", labels, states[group].name == PAUSED
            yield "group_retention_used_ratio", labels, statistics.retention_used(topic, group, now)
            yield "group_capacity_used_ratio", labels, statistics.capacity_used(topic, group)
            yield "group_lost_messages", labels, statistics.lost_messages(topic, group)
            yield "group_failed_messages", labels, topic.backlog.dead.get(group, Retained()).size


def _services(catalog: Catalog) -> _Samples:
    for service in catalog.all(RecipeKind.SERVICE):
        counts = statistics.instances_by_status(service)
        for status in Status:
            yield "service_instances", _labels(service, state=status.value), counts[status.value]
    for service in catalog.all(RecipeKind.WORKERS):
        for kind, count in Counter(one.problem.kind for one in problems_in(service)).items():
            yield "service_problems", _labels(service, kind=kind), count


def _locks(catalog: Catalog, now: float) -> _Samples:
    locks = catalog.all(RecipeKind.LOCK)
    yield "locks", {}, len(locks)
    for lock in heapq.nsmallest(LOCKS_MAX, locks, key=statistics.held_since):
        yield "lock_held_seconds", {"name": lock.name}, now - statistics.held_since(lock)
        yield "lock_contenders", {"name": lock.name}, len(lock.parts["contenders"])


def _cron_jobs(catalog: Catalog, now: float) -> _Samples:
    for job in catalog.all(RecipeKind.CRON):
        labels = _labels(job)
        alerts = statistics.job_alerts(job, now)
        yield "timetable_running", labels, len(job.parts["claims"])
        yield "timetable_workers", labels, len(job.parts["workers"])
        yield "timetable_overdue_seconds", labels, alerts.overdue_seconds
        yield "timetable_last_run_failed", labels, alerts.is_in_use and statistics.last_run_failed(job)
        if taken := [run.due for run in statistics.outcomes(job) if run.state != MISSED]:
            yield "timetable_last_run_timestamp_seconds", labels, taken[-1]
        # Export the longest gap between runs only for a job that should raise alerts. The alerting rule compares this
        # gap with the age of the last run, so omitting the metric silences the rule for the other jobs.
        may_alert = alerts.is_in_use or alerts.overdue_seconds > 0
        if may_alert and (gap := statistics.longest_gap(job)):
            yield "timetable_longest_gap_seconds", labels, gap
    for task in catalog.all(RecipeKind.SCHEDULES):
        yield "task_schedules", _labels(task), task.backlog.kept.size
        yield "task_schedules_overdue_seconds", _labels(task), statistics.schedules_overdue_seconds(task, now)
