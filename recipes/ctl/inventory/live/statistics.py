"""Statistics on queues, services, consumer groups, locks and cron jobs, computed from a catalog. No I/O."""

from __future__ import annotations

from collections import Counter
from contextlib import suppress
from datetime import datetime
from itertools import pairwise
from typing import NamedTuple

from recipes.ctl.inventory.backlogs.consumer_lag import Shard, ShardRecord, group_shards
from recipes.ctl.inventory.backlogs.group_state import GroupState, group_state
from recipes.ctl.inventory.catalog import Catalog, Resource
from recipes.ctl.inventory.cron.cron_state import ALERT_SECONDS, NO_WORKER, UNKNOWN, job_state
from recipes.ctl.inventory.reading.key_classifier import RecipeKind
from recipes.jobs.cron.active_runs import ENDED, FAILED, GIVEN_UP
from recipes.jobs.cron.schedule import is_manual
from recipes.jobs.schedules.record import LATE_SECONDS_MAX
from recipes.pubsub.backlog_record import BacklogRecord
from recipes.pubsub.consumer_group.layout import parse_start
from recipes.pubsub.consumer_group.losses.lost_messages import lost_count
from recipes.pubsub.consumer_group.offsets import ShardProgress
from recipes.pubsub.keys import TopicKeys
from recipes.pubsub.retention_policy import DEFAULT_POLICY, RetentionPolicy


def instances_by_status(service: Resource) -> Counter[str]:
    """Count a service's instances by status."""
    return Counter(one.text for one in service.parts["instances"].values())


def longest_claim(queue: Resource, now: float) -> float:
    """Return the age of the oldest claim in seconds, or 0."""
    return now - next((one.at for one in queue.parts["claims"].values()), now)


def held_since(lock: Resource) -> float:
    """Return the time when the current holder acquired the lock."""
    return max(lock.released_at, next(iter(lock.parts["contenders"].values())).at)


def lag_seconds(topic: Resource, group: str, now: float) -> float:
    """Return the age of a consumer group's oldest unprocessed message, or 0."""
    return max(0.0, now - topic.backlog.written.get(topic.backlog.lags[group].oldest, now))


def group_states(catalog: Catalog, topic: Resource, now: float) -> dict[str, GroupState]:
    """Return the state of each consumer group of a topic."""
    states = {}
    for group, shards in sorted(topic.backlog.shards.items()):
        partitions = _partitions(catalog, topic, group)
        # Every member campaigns to be the group's assignor, so an election key shows that the group has members.
        has_members = partitions is not None and bool(partitions.parts["claims"])
        is_paused = group in topic.parts["paused"]
        states[group] = group_state(shards, topic.backlog.written, now, has_members=has_members, is_paused=is_paused)
    return states


def _partitions(catalog: Catalog, topic: Resource, group: str) -> Resource | None:
    return catalog.find(RecipeKind.PARTITIONS, topic.namespace, TopicKeys(topic.name).partitioner(group))


def retention_used(topic: Resource, group: str, now: float) -> float:
    """Return a consumer group's lag as a fraction of the topic's retention. Messages are lost at 1."""
    lag = topic.backlog.lags[group]
    if not lag.messages:
        return 0.0
    return _policy(topic).used(lag.oldest, lag.messages, lag_seconds(topic, group, now))


def capacity_used(topic: Resource, group: str) -> float:
    """Return a consumer group's backlog as a fraction of the topic's capacity. A full topic refuses new messages."""
    lag = topic.backlog.lags[group]
    if not _policy(topic).has_default_count:
        return 0.0
    stored = topic.parts["policy"].get("backlog")
    record = BacklogRecord() if stored is None else BacklogRecord.decode(stored.text.encode())
    return record.used(group, lag.oldest, lag.messages)


def _policy(topic: Resource) -> RetentionPolicy:
    record = topic.parts["policy"].get("policy")
    return DEFAULT_POLICY if record is None else RetentionPolicy.decode(record.text.encode())


def lost_messages(topic: Resource, group: str) -> int:
    """Return how many messages retention deleted before a consumer group had handled them."""
    record = topic.parts["lost"].get(group)
    stored = 0 if record is None else lost_count(record.text.encode())
    return stored + topic.backlog.expired.get(group, 0)


def shards_of(catalog: Catalog, topic: Resource) -> dict[Shard, ShardRecord]:
    """Return the progress of all consumer groups of a topic."""
    starts = {
        group: ShardRecord(ShardProgress(parse_start(begin.text.encode(), begin.revision)), begin.mod_revision)
        for group, begin in topic.parts["begin"].items()
    }
    groups: dict[str, dict[int, ShardRecord]] = {group: {} for group in starts}
    for rest, record in topic.parts["shards"].items():
        group, _, number = rest.split("/")
        # Skip an invalid record, such as a key that another program wrote. `kvctl topics` reports it.
        with suppress(ValueError):
            progress = ShardProgress.decode(record.text.encode())
            groups.setdefault(group, {})[int(number)] = ShardRecord(progress, record.mod_revision)
    shards: dict[Shard, ShardRecord] = {}
    for group, records in groups.items():
        shards |= group_shards(group, records, _shard_count(catalog, topic, group), starts.get(group))
    return shards


def _shard_count(catalog: Catalog, topic: Resource, group: str) -> int:
    partitions = _partitions(catalog, topic, group)
    count = None if partitions is None else partitions.parts["count"].get("count")
    return int(count.text) if count is not None and count.text.isdecimal() else 0


class RunOutcome(NamedTuple):
    """A recorded run of a cron job.

    Attributes:
        due: The scheduled Unix time.
        state: The recorded state, or "" if the run is in progress or not tracked.
        is_manual: Whether it was triggered, at the time ``due``.
    """

    due: float
    state: str
    is_manual: bool = False


def outcomes(job: Resource) -> list[RunOutcome]:
    """Return the recorded runs, oldest first."""
    found = []
    for time, record in job.parts["runs"].items():
        # Skip a key that is not a valid date, because another program must have written it.
        with suppress(ValueError):
            due = datetime.fromisoformat(time).timestamp()
            found.append(RunOutcome(due, f"{record.text}  ".split(" ")[2], is_manual(time)))
    return sorted(found)


def last_run_failed(job: Resource) -> bool:
    """Return whether the latest completed run failed."""
    states = [run.state for run in outcomes(job) if run.state in (ENDED, FAILED, GIVEN_UP)]
    return bool(states) and states[-1] != ENDED


def longest_gap(job: Resource) -> float:
    """Return the longest interval between two consecutive scheduled times that have a record, or 0."""
    times = [run.due for run in outcomes(job) if not run.is_manual]
    return max((after - before for before, after in pairwise(times)), default=0.0)


class JobAlerts(NamedTuple):
    """What a cron job may alert about.

    Attributes:
        is_in_use: Whether its runs' outcomes matter. They do not once no worker declares the job.
        overdue_seconds: How long ago a run was due without any worker; 0 again after ``ALERT_SECONDS``.
    """

    is_in_use: bool
    overdue_seconds: float = 0.0


def job_alerts(job: Resource, now: float) -> JobAlerts:
    """Return what a cron job may alert about."""
    declarations = {name: record.text for name, record in job.parts["declared"].items()}
    lists = {rest.partition("/")[0] for rest in job.parts["workers"]}
    last_time = max((run.due for run in outcomes(job) if not run.is_manual), default=None)
    state = job_state(declarations, lists, last_time, now)
    # The state is UNKNOWN if the job has stored runs but no declaration. Count such a job as in use only if its last
    # run was recorded recently.
    if state.state == UNKNOWN:
        written = max((record.at for record in job.parts["runs"].values()), default=now)
        return JobAlerts(now - written < 2 * longest_gap(job) + ALERT_SECONDS)
    overdue = 0.0 if state.overdue_since is None else now - state.overdue_since
    return JobAlerts(state.state != NO_WORKER, overdue if overdue < ALERT_SECONDS else 0.0)


def schedules_overdue_seconds(task: Resource, now: float) -> float:
    """Return how long ago a stored schedule of a task should have been enqueued, or 0 if none is overdue."""
    overdue = now - task.backlog.first_due
    return overdue if LATE_SECONDS_MAX < overdue < ALERT_SECONDS else 0.0
