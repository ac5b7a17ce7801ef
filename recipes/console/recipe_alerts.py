"""Per-namespace summaries of the recipes in use, and alerts about them."""

from __future__ import annotations

import shlex
from collections import Counter, defaultdict
from collections.abc import Iterator

from recipes._base.instance import Status
from recipes.config.reload_problems import rejected_key
from recipes.console.cluster_alerts import Alert
from recipes.console.formatting import length, many
from recipes.console.group_causes import group_cause
from recipes.console.queue_causes import absence_advice, causes
from recipes.console.request_context import RequestContext
from recipes.inventory import growth, statistics
from recipes.inventory.catalog import Catalog, Resource
from recipes.inventory.cron_state import ALERT_SECONDS
from recipes.inventory.key_classifier import RecipeKind
from recipes.inventory.live_catalog import LiveCatalog
from recipes.inventory.problems import problems_in
from recipes.inventory.queue_activity import states_in
from recipes.inventory.workers import roster_in
from recipes.jobs.cron.missed_runs import MISSED
from recipes.pubsub.keys import TopicKeys
from recipes.service.problem_record import ProcessProblem

PAGES = {
    RecipeKind.SERVICE: "/services",
    RecipeKind.WORKERS: "/workers",
    RecipeKind.LOCK: "/locks",
    RecipeKind.CONFIGURATION: "/configurations",
    RecipeKind.QUEUE: "/queues",
    RecipeKind.POOL: "/work",
    RecipeKind.TOPIC: "/topics",
    RecipeKind.CRON: "/timetables",
    RecipeKind.SCHEDULES: "/timetables",
    RecipeKind.PARTITIONS: "/partitions",
}

ANYWHERE = (RecipeKind.LOCK, RecipeKind.CONFIGURATION)
"""Kinds whose keys do not reveal their namespace. They are attributed to the longest matching known namespace."""

GONE_SECONDS = 3600.0
"""How long the alert lasts after a service loses its last instance, which may have been stopped on purpose."""

RETENTION_WARNING = 0.5
"""The fraction of a topic's retention above which a consumer group's lag raises an alert."""

NAMESPACES_MAX = 30
"""The maximum number of namespaces on a page."""

REASON_CHARS_MAX = 200
"""The overview truncates the reason for a rejected configuration to this length."""


def summary(catalog: Catalog, below: str) -> dict[str, list[tuple[str, str]]]:
    """Return a page path and a count for each kind of recipe, for each namespace that starts with ``below``."""
    found = [one for kind in PAGES for one in _below(catalog, kind, below) if not (one.is_empty or one.is_inner)]
    known = {below, *(one.namespace for one in found if one.kind not in ANYWHERE)}
    lengths = sorted({len(namespace) for namespace in known}, reverse=True)
    counts: defaultdict[str, Counter[RecipeKind]] = defaultdict(Counter)
    instances: Counter[str] = Counter()
    workers: Counter[str] = Counter()
    for one in found:
        namespace = one.namespace
        if one.kind in ANYWHERE:
            namespace = next(one.name[:end] for end in lengths if one.name[:end] in known)
        elif one.kind is RecipeKind.SERVICE:
            instances[namespace] += len(one.parts["instances"])
        elif one.kind is RecipeKind.WORKERS:
            workers[namespace] += len(one.parts["processes"])
        counts[namespace][one.kind] += 1

    def words(namespace: str, kind: RecipeKind) -> str:
        if kind is RecipeKind.WORKERS:
            return many(workers[namespace], "worker")
        text = kind.counted(counts[namespace][kind])
        return f"{text}, {many(instances[namespace], 'instance')}" if kind is RecipeKind.SERVICE else text

    return {name: [(PAGES[kind], words(name, kind)) for kind in counts[name]] for name in sorted(counts)}


async def elsewhere(ctx: RequestContext, kind: RecipeKind) -> list[tuple[str, str]]:
    """Return the other namespaces that use a kind of recipe, with counts. Empty pages link to them."""
    live = await ctx.session.live.current()
    counts = Counter() if live.problem else live.catalog.namespaces(kind)
    return [(name, kind.counted(count)) for name, count in counts.items() if name != ctx.namespace][:NAMESPACES_MAX]


def recipe_alerts(live: LiveCatalog, below: str, now: float) -> list[Alert]:
    """Return the alerts for the namespaces that start with ``below``."""
    if not live.tried.is_set():
        return []
    if live.problem:
        return [Alert("warn", "Application status is unknown", f"Cannot read the applications' keys: {live.problem}.")]
    return [
        *_services(live.catalog, below, now),
        *_problems(live, below),
        *_configurations(live, below),
        *_stopped_queues(live.catalog, below, now),
        *_stuck_groups(live.catalog, below, now),
        *_retention(live.catalog, below, now),
        *_failures(live.catalog, below),
        *_cron_jobs(live.catalog, below, now),
        *_growth(live.catalog, below),
    ]


def _below(catalog: Catalog, kind: RecipeKind, below: str) -> list[Resource]:
    return [one for one in catalog.all(kind) if (one.name if kind in ANYWHERE else one.namespace).startswith(below)]


def _name(resource: Resource) -> str:
    return f"{resource.name} of {resource.namespace}" if resource.namespace else resource.name


def _about(resource: Resource, argument: str, what: str, advice: str) -> Alert:
    return Alert("warn", what, advice, PAGES[resource.kind], {"in": resource.namespace, argument: resource.name})


def _services(catalog: Catalog, below: str, now: float) -> Iterator[Alert]:
    for service in _below(catalog, RecipeKind.SERVICE, below):
        counts = statistics.instances_by_status(service)
        if counts and not counts[Status.UP.value]:
            states = ", ".join(f"{count} {status}" for status, count in sorted(counts.items()))
            advice = (
                f"No instance accepts requests ({states}). Fix the failing health check, or bring an instance back."
            )
            yield _about(service, "service", f"Service {_name(service)} is not up", advice)
        elif not counts and (left := service.released_at + GONE_SECONDS - now) > 0:
            advice = f"Start one. If it was stopped on purpose, this alert clears in {length(left)}."
            yield Alert("warn", f"Service {_name(service)} has no instance left", advice)


def _problems(live: LiveCatalog, below: str) -> Iterator[Alert]:
    for service in _below(live.catalog, RecipeKind.WORKERS, below):
        alike: defaultdict[tuple[str, str], list[ProcessProblem]] = defaultdict(list)
        for one in problems_in(service):
            has_own_alert = (key := rejected_key(one.problem)) is not None and service.namespace + key in live.refused
            if not has_own_alert:
                alike[one.problem.kind, one.problem.subject].append(one)
        for first, *others in alike.values():
            more = f" and {many(len(others), 'other process', 'other processes')}" if others else ""
            what = f"Service {_name(service)} has a problem in {first.host}:{first.pid}{more}"
            yield _about(service, "service", what, str(first.problem))


def _configurations(live: LiveCatalog, below: str) -> Iterator[Alert]:
    for key, refused in sorted(live.refused.items()):
        if key.startswith(below):
            reason = refused.refusals[0].reason[:REASON_CHARS_MAX].rstrip(".")
            yield Alert(
                "warn",
                f"{many(len(refused.refusals), 'process', 'processes')} rejected the configuration {key}",
                f"{reason}. Publish a valid version, or roll back.",
                PAGES[RecipeKind.CONFIGURATION],
                {"key": key.removeprefix(below), "tree": "yes" if refused.is_tree else ""},
            )


def _stopped_queues(catalog: Catalog, below: str, now: float) -> Iterator[Alert]:
    for queue, state in states_in(catalog, now).items():
        cause = next((cause for cause in causes(queue.name, state) if cause.is_alert), None)
        if cause is not None and queue.namespace.startswith(below):
            yield _about(queue, "queue", f"Queue {_name(queue)} {cause.predicate}", cause.text)


def _stuck_groups(catalog: Catalog, below: str, now: float) -> Iterator[Alert]:
    for topic in _below(catalog, RecipeKind.TOPIC, below):
        for group, state in statistics.group_states(catalog, topic, now).items():
            if (cause := group_cause(topic.namespace, topic.name, group, state)) is not None:
                yield _about(topic, "topic", f"Group {group} of topic {_name(topic)} {cause.predicate}", cause.text)


def _retention(catalog: Catalog, below: str, now: float) -> Iterator[Alert]:
    for topic in _below(catalog, RecipeKind.TOPIC, below):
        for group in sorted(topic.backlog.lags):
            if lost := statistics.lost_messages(topic, group):
                key = shlex.quote(topic.namespace + TopicKeys(topic.name).lost(group))
                advice = f"Retention deleted them before they were handled. “kvctl del {key}” resets the count."
                yield _about(topic, "topic", f"Group {group} lost {many(lost, 'message')} in {_name(topic)}", advice)
            if (used := statistics.retention_used(topic, group, now)) > RETENTION_WARNING:
                advice = f"Its lag is {used:.0%} of the topic's retention. Start more members, or raise the retention."
                yield _about(topic, "topic", f"Group {group} is about to lose messages in {_name(topic)}", advice)


def _failures(catalog: Catalog, below: str) -> Iterator[Alert]:
    for queue in _below(catalog, RecipeKind.QUEUE, below):
        if (dead := queue.backlog.items.dead) and not queue.backlog.kept.is_unbounded:
            advice = "Check the errors, then retry or drop the items."
            yield _about(queue, "queue", f"{many(dead, 'dead letter')} in {_name(queue)}", advice)
    for topic in _below(catalog, RecipeKind.TOPIC, below):
        for group, (dead, is_unbounded) in sorted(topic.backlog.dead.items()):
            if is_unbounded:
                continue
            words = shlex.join([topic.name, group, *(["--namespace", topic.namespace] if topic.namespace else [])])
            advice = f"Inspect them with “kvctl topics dead {words}”; “kvctl topics retry” redelivers them."
            yield _about(topic, "topic", f"Group {group} has {many(dead, 'dead letter')} in {_name(topic)}", advice)


def _cron_jobs(catalog: Catalog, below: str, now: float) -> Iterator[Alert]:
    for job in _below(catalog, RecipeKind.CRON, below):
        is_in_use, overdue = statistics.job_alerts(job, now)
        if overdue and (absence := roster_in(catalog, job.namespace).absence("cron", job.name)).is_removed:
            advice = f"No worker of {absence.service} declares it. If that is intended, run “kvctl cron delete”."
            yield _about(job, "job", f"Cron job {_name(job)} was renamed or removed", advice)
        elif overdue:
            pool = f" for the pool {absence.pool}" if absence.pool else ""
            advice = (
                f"A run was due {length(overdue)} ago. Start a worker{pool}. If the job was removed on purpose, "
                f"delete it with “kvctl cron delete”, or this alert clears in {length(ALERT_SECONDS - overdue)}."
            )
            yield _about(job, "job", f"Cron job {_name(job)} has no worker", advice)
        elif is_in_use and [run.state for run in statistics.outcomes(job)[-1:]] == [MISSED]:
            advice = "No process was available in time. Run it now if needed; this clears with the next run."
            yield _about(job, "job", f"The last run of {_name(job)} was missed", advice)
        elif is_in_use and statistics.last_run_failed(job):
            advice = "Check its error. This clears with the next successful run."
            yield _about(job, "job", f"The last run of {_name(job)} failed", advice)
    for task in _below(catalog, RecipeKind.SCHEDULES, below):
        if overdue := statistics.schedules_overdue_seconds(task, now):
            absence = roster_in(catalog, task.namespace).absence("task", task.name)
            advice = f"A call was due {length(overdue)} ago. "
            if absence.is_removed:
                advice += f"No worker of {absence.service} declares the task. {absence_advice(absence)}"
            else:
                advice += "Start a worker of the task, or check the workers' logs."
            yield _about(task, "task", f"Schedules of {_name(task)} are overdue", advice)


def _growth(catalog: Catalog, below: str) -> Iterator[Alert]:
    for pool in _below(catalog, RecipeKind.POOL, below):
        for found in growth.of_results(pool.namespace, pool.name, pool.backlog.kept):
            yield _about(pool, "pool", *found)
    for queue in _below(catalog, RecipeKind.QUEUE, below):
        for found in growth.of_dead_items(queue.namespace, queue.name, queue.backlog.kept):
            yield _about(queue, "queue", *found)
    for topic in _below(catalog, RecipeKind.TOPIC, below):
        for group, dead in sorted(topic.backlog.dead.items()):
            for found in growth.of_dead_messages(topic.namespace, topic.name, group, dead):
                yield _about(topic, "topic", *found)
