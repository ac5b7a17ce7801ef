"""Statistics on queues, services, consumer groups, locks and cron jobs, computed from a catalog. No I/O."""

from __future__ import annotations

from collections import Counter
from contextlib import suppress
from datetime import datetime
from typing import NamedTuple

from recipes.inventory.catalog import Catalog, Resource
from recipes.inventory.consumer_lag import Shard
from recipes.inventory.key_classifier import RecipeKind
from recipes.jobs.cron.active_runs import ENDED, FAILED, GIVEN_UP
from recipes.pubsub.consumer_group.lost_messages import lost_count
from recipes.pubsub.consumer_group.offsets import ShardProgress
from recipes.pubsub.keys import TopicKeys
from recipes.pubsub.retention_policy import RetentionPolicy


def instances_by_status(service: Resource) -> Counter[str]:
    """Count a service's instances by status."""
    return Counter(one.text for one in service.parts["instances"].values())


def longest_wait(queue: Resource, now: float) -> float:
    """Return the age of the oldest ready item in seconds, or 0."""
    backlog = queue.backlog
    return max(0.0, now - min(backlog.written.get(backlog.oldest_ready, now), backlog.first_due))


def longest_claim(queue: Resource, now: float) -> float:
    """Return the age of the oldest claim in seconds, or 0."""
    return now - next((one.at for one in queue.parts["claims"].values()), now)


def held_since(lock: Resource) -> float:
    """Return the time when the current holder acquired the lock."""
    return max(lock.released_at, next(iter(lock.parts["contenders"].values())).at)


def lag_seconds(topic: Resource, group: str, now: float) -> float:
    """Return the age of a consumer group's oldest unprocessed message, or 0."""
    return max(0.0, now - topic.backlog.written.get(topic.backlog.lags[group].oldest, now))


def retention_used(topic: Resource, group: str, now: float) -> float:
    """Return a consumer group's lag as a fraction of the topic's retention. Messages are lost at 1."""
    record, lag = topic.parts["policy"].get("policy"), topic.backlog.lags[group]
    if record is None or not lag.messages:
        return 0.0
    return RetentionPolicy.decode(record.text.encode()).used(lag.oldest, lag.messages, lag_seconds(topic, group, now))


def lost_messages(topic: Resource, group: str) -> int:
    """Return how many messages retention deleted before a consumer group had handled them."""
    record = topic.parts["lost"].get(group)
    return 0 if record is None else lost_count(record.text.encode())


def shards_of(catalog: Catalog, topic: Resource) -> dict[Shard, ShardProgress]:
    """Return the progress of all consumer groups of a topic."""
    groups: dict[str, dict[int, ShardProgress]] = {}
    for rest, record in topic.parts["shards"].items():
        group, _, number = rest.split("/")
        with suppress(ValueError):  # a foreign key; ``kvctl topics`` reports it
            groups.setdefault(group, {})[int(number)] = ShardProgress.decode(record.text.encode())
    return {
        Shard(group, number, max(len(shards), _shard_count(catalog, topic, group))): progress
        for group, shards in groups.items()
        for number, progress in shards.items()
    }


def _shard_count(catalog: Catalog, topic: Resource, group: str) -> int:
    partitions = catalog.find(RecipeKind.PARTITIONS, topic.namespace, TopicKeys(topic.name).partitioner(group))
    count = None if partitions is None else partitions.parts["count"].get("count")
    return int(count.text) if count is not None and count.text.isdecimal() else 0


class RunOutcome(NamedTuple):
    """A recorded run of a cron job.

    Attributes:
        due: The scheduled Unix time.
        state: The recorded state, or "" if the run is in progress or not tracked.
    """

    due: float
    state: str


def outcomes(job: Resource) -> list[RunOutcome]:
    """Return the recorded runs, oldest first."""
    found = []
    for time, record in job.parts["runs"].items():
        with suppress(ValueError):  # not a valid date, so a foreign key
            found.append(RunOutcome(datetime.fromisoformat(time).timestamp(), f"{record.text}  ".split(" ")[2]))
    return sorted(found)


def last_run_failed(job: Resource) -> bool:
    """Return whether the latest completed run failed."""
    states = [run.state for run in outcomes(job) if run.state in (ENDED, FAILED, GIVEN_UP)]
    return bool(states) and states[-1] != ENDED
