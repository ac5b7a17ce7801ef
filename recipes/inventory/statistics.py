"""How queues, services, consumer groups, locks and timetables are doing, reckoned from a catalog. Pure."""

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
    """Return how many instances have which status."""
    return Counter(one.text for one in service.parts["instances"].values())


def longest_wait(queue: Resource, now: float) -> float:
    """Return for how many seconds the oldest item that is due and free has been in the queue; 0 without one."""
    backlog = queue.backlog
    return max(0.0, now - min(backlog.written.get(backlog.oldest_ready, now), backlog.first_due))


def longest_claim(queue: Resource, now: float) -> float:
    """Return for how many seconds the oldest claim has been there; 0 without one."""
    return now - next((one.at for one in queue.parts["claims"].values()), now)


def held_since(lock: Resource) -> float:
    """Return since when the first in line has been that."""
    return max(lock.released_at, next(iter(lock.parts["contenders"].values())).at)


def lag_seconds(topic: Resource, group: str, now: float) -> float:
    """Return the age of the oldest message that a consumer group has not handled; 0 without one."""
    return max(0.0, now - topic.backlog.written.get(topic.backlog.lags[group].oldest, now))


def retention_used(topic: Resource, group: str, now: float) -> float:
    """Return a consumer group's lag as a fraction of the topic's retention; from 1 on it loses messages."""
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
        with suppress(ValueError):  # somebody else's key; ``kvctl topics`` names it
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
    """A time of a timetable that a process took.

    Attributes:
        due: The time, in seconds since 1970.
        state: What its record says; "" while it runs, and where nobody keeps track.
    """

    due: float
    state: str


def outcomes(timetable: Resource) -> list[RunOutcome]:
    """Return the runs that the store remembers, the oldest first."""
    found = []
    for time, record in timetable.parts["runs"].items():
        with suppress(ValueError):  # digits that are no date: somebody else's key
            found.append(RunOutcome(datetime.fromisoformat(time).timestamp(), f"{record.text}  ".split(" ")[2]))
    return sorted(found)


def last_run_failed(timetable: Resource) -> bool:
    """Return whether the latest run that has come to an end failed."""
    states = [run.state for run in outcomes(timetable) if run.state in (ENDED, FAILED, GIVEN_UP)]
    return bool(states) and states[-1] != ENDED
