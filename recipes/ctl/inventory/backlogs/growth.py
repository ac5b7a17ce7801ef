"""Detects unbounded growth: results and dead letters that never expire, and abandoned consumer groups."""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import NamedTuple

from recipes._core.store_quota import store_space
from recipes._runtime.kvctl_command import kvctl_command
from recipes.client.client import Client
from recipes.client.key_ranges import to_text
from recipes.ctl.inventory.backlogs import backlog
from recipes.ctl.inventory.backlogs.backlog import Retained, count_retained, written_by
from recipes.ctl.inventory.backlogs.consumer_lag import Lag
from recipes.ctl.inventory.backlogs.task_results import read_task_results
from recipes.ctl.inventory.backlogs.topics import has_members, read_progress
from recipes.ctl.inventory.reading.batching import read_together
from recipes.ctl.inventory.reading.key_classifier import RecipeKind
from recipes.ctl.inventory.reading.names import names_below
from recipes.jobs.queue.keys import DEAD, QUEUES, queue_base, task_results_prefix
from recipes.jobs.work.keys import RESULTS, results_prefix
from recipes.pubsub.backlog_record import delete_group_command
from recipes.pubsub.keys import CONSUMER_GROUPS, TopicKeys

ABANDONED_SECONDS = 86_400
"""A consumer group without members is abandoned once it lags by this long, or by a thousand messages."""

TASK_RESULTS_SHARE_MIN = 0.25
"""The fraction of the quota from which the results of one queue are reported, although they expire."""


class Growth(NamedTuple):
    """A case of unbounded growth, and the setting or command that stops it."""

    what: str
    advice: str


def of_results(namespace: str, pool: str, results: Retained) -> Iterator[Growth]:
    """Yield a finding if a pool keeps many results forever."""
    if results.is_unbounded:
        yield Growth(
            f"Pool {_named(namespace, pool)} keeps {results.size:,} results forever",
            "Set Work(keep=...) in its workers. To delete the existing results: "
            + _delete_command(namespace + results_prefix(pool)),
        )


def of_dead_items(namespace: str, queue: str, dead: Retained) -> Iterator[Growth]:
    """Yield a finding if a queue keeps many dead letters forever."""
    if dead.is_unbounded:
        yield Growth(
            f"Queue {_named(namespace, queue)} keeps {dead.size:,} dead letters forever",
            "Set Queue(keep=...) or --keep in its workers. To delete the existing ones: "
            + kvctl_command("queue delete", queue, flags=["--dead"], namespace=namespace),
        )


def of_dead_messages(namespace: str, topic: str, group: str, dead: Retained) -> Iterator[Growth]:
    """Yield a finding if a consumer group keeps many dead letters forever."""
    if dead.is_unbounded:
        yield Growth(
            f"Group {group} of topic {_named(namespace, topic)} keeps {dead.size:,} dead letters forever",
            "Set consume(keep=...) or --keep in its members. To retry the existing ones: "
            + kvctl_command("topics retry", topic, group, namespace=namespace),
        )


def of_memberless_group(namespace: str, topic: str, group: str, lag: Lag, seconds: float) -> Iterator[Growth]:
    """Yield a finding if a consumer group without members is far behind, in messages or in seconds."""
    if lag.messages >= backlog.RETAINED_KEYS_MIN or (lag.messages and seconds >= ABANDONED_SECONDS):
        yield Growth(
            f"Group {group} of topic {_named(namespace, topic)} has no member, and a lag of {lag.messages:,}",
            memberless_advice(namespace, topic, group),
        )


def memberless_advice(namespace: str, topic: str, group: str) -> str:
    """Say what to do about a consumer group without members."""
    return f"Start a member. If the group is no longer needed: {delete_group_command(namespace, topic, group)}"


def _named(namespace: str, name: str) -> str:
    return f"{name} of {namespace}" if namespace else name


def _delete_command(prefix: str) -> str:
    return kvctl_command("del --prefix", prefix, namespace="")


async def read_growth(client: Client, kind: RecipeKind, name: str | None = None) -> list[Growth]:
    """Return the unbounded growth in a namespace's queues, pools or topics, or only in the named one."""
    roots = {RecipeKind.QUEUE: QUEUES, RecipeKind.POOL: RESULTS, RecipeKind.TOPIC: CONSUMER_GROUPS}
    if kind not in roots:
        return []
    namespace = to_text(client.namespace)
    names = await names_below(client, roots[kind]) if name is None else [name]
    found = await _of_task_results(client, namespace, names) if kind is RecipeKind.QUEUE else []

    async def read(client: Client, one: str) -> list[Growth]:
        if kind is RecipeKind.TOPIC:
            return await _of_topic(client, namespace, one)
        results = await count_retained(client, results_prefix(one)) if kind is RecipeKind.POOL else Retained()
        dead = await count_retained(client, queue_base(one) + DEAD)
        return [*of_results(namespace, one, results), *of_dead_items(namespace, one, dead)]

    return found + [growth for of_one in await read_together(client, names, read) for growth in of_one]


async def _of_task_results(client: Client, namespace: str, queues: list[str]) -> list[Growth]:
    kept = {queue: results for queue, results in (await read_task_results(client, queues)).items() if results.number}
    if not kept:
        return []
    quota = (await store_space(client)).quota
    return [
        Growth(
            f"The results of queue {_named(namespace, queue)} take about {results.size_bytes / quota:.0%} of the quota",
            "They include the arguments. Lower keep_results in Django's TASKS setting. To delete the existing results: "
            + _delete_command(namespace + task_results_prefix(queue)),
        )
        for queue, results in kept.items()
        if results.size_bytes >= TASK_RESULTS_SHARE_MIN * quota
    ]


async def _of_topic(client: Client, namespace: str, topic: str) -> list[Growth]:
    keys = TopicKeys(topic)
    shards = await read_progress(client, keys)
    memberless = {group for group in {shard.group for shard in shards} if not await has_members(client, keys, group)}
    counted = await backlog.topic_backlog(
        client, topic, {one: shards[one] for one in shards if one.group in memberless}
    )
    written, now = await written_by(client, counted.revisions), time.time()
    found = [
        one for group, dead in sorted(counted.dead.items()) for one in of_dead_messages(namespace, topic, group, dead)
    ]
    for group, lag in sorted(counted.lags.items()):
        found += of_memberless_group(namespace, topic, group, lag, now - written.get(lag.oldest, now))
    return found
