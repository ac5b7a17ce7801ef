"""How queues, services, consumer groups, locks and timetables are doing, reckoned from a catalog. Pure."""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from contextlib import suppress
from datetime import datetime
from typing import NamedTuple

from recipes.client.keys import to_bytes
from recipes.cron.begun_runs import ENDED, FAILED, GIVEN_UP
from recipes.groupsubscriber.progress import ShardProgress
from recipes.inventory.catalog import Catalog, Resource
from recipes.inventory.layout import RecipeKind
from recipes.inventory.work_queues import QueueCounts
from recipes.queue.store import id_in
from recipes.subscriber import TopicKeys


def instances_by_status(service: Resource) -> Counter[str]:
    """Return how many instances have which status."""
    return Counter(one.text for one in service.parts["instances"].values())


def queue_counts(queue: Resource, now: float) -> QueueCounts:
    """Return how many items are where."""
    parts = queue.parts
    later = sum(_due(rest) > now for rest in parts["delayed"])
    unfinished = len(parts["ready"]) + len(parts["delayed"])
    return QueueCounts.of(unfinished, later, len(parts["claims"]), len(parts["dead"]), len(parts["waiting"]))


def longest_wait(queue: Resource, now: float) -> float:
    """Return for how many seconds the oldest item that is due and free has been in the queue; 0 without one."""
    claims = queue.parts["claims"]
    ready = next((one.at for rest, one in queue.parts["ready"].items() if id_in(rest) not in claims), now)
    due = min((_due(rest) for rest in queue.parts["delayed"] if id_in(rest) not in claims), default=now)
    return max(0.0, now - min(ready, due))


def longest_claim(queue: Resource, now: float) -> float:
    """Return for how many seconds the oldest claim has been there; 0 without one."""
    return now - next((one.at for one in queue.parts["claims"].values()), now)


def _due(rest: str) -> float:
    return int(rest.partition("/")[0]) / 1000


def held_since(lock: Resource) -> float:
    """Return since when the first in line has been that."""
    return max(lock.released_at, next(iter(lock.parts["contenders"].values())).at)


def dead_by_group(topic: Resource) -> Counter[str]:
    """Return how many messages each consumer group put aside."""
    return Counter(rest.partition("/")[0] for rest in topic.parts["dead"])


def unhandled_by_group(catalog: Catalog, topic: Resource) -> dict[str, list[float]]:
    """Return, for each consumer group, when each message came that it has not handled yet."""
    groups: dict[str, dict[int, ShardProgress]] = {}
    for rest, record in topic.parts["shards"].items():
        group, _, number = rest.split("/")
        with suppress(ValueError):  # somebody else's key; ``kvctl topics`` names it
            groups.setdefault(group, {})[int(number)] = ShardProgress.decode(record.text.encode())
    keys = TopicKeys(topic.name)
    handled = min((shard.offset for shards in groups.values() for shard in shards.values()), default=float("inf"))
    messages = sorted(
        (to_bytes(keys.messages + rest), one) for rest, one in topic.parts["messages"].items() if one.revision > handled
    )
    found: dict[str, list[float]] = {group: [] for group in groups}
    for group, shards in groups.items():
        total = max(len(shards), _shard_count(catalog, topic, group))
        for shard, progress in shards.items():
            first, end = (bisect_left(messages, key, key=lambda message: message[0]) for key in keys.span(shard, total))
            left = set(progress.left)
            found[group] += (
                one.at for _, one in messages[first:end] if one.revision > progress.through or one.revision in left
            )
    return found


def _shard_count(catalog: Catalog, topic: Resource, group: str) -> int:
    partitions = catalog.find(RecipeKind.PARTITIONS, topic.namespace, f"{topic.name}@{group}")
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
