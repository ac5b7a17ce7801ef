"""Topic pages: messages and the progress of consumer groups."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from recipes.console import values
from recipes.console.pagination import paged
from recipes.console.recipe_alerts import elsewhere
from recipes.console.request_context import Page, RequestContext, WatchTarget
from recipes.inventory.key_classifier import RecipeKind
from recipes.inventory.topics import ShardState, lost_by_group, read_topic, shards, topic_names
from recipes.pubsub.consumer_group.dead_letters import DeadLetter, DeadLetters
from recipes.pubsub.keys import CONSUMER_GROUPS, TOPICS, TopicKeys
from recipes.pubsub.subscriber import to_message

LATEST = 10
"""The number of messages shown, and of dead letters per group."""


@dataclass(frozen=True, slots=True)
class Group:
    """A consumer group's totals across its shards.

    Attributes:
        name: The group's name.
        waiting: Unprocessed messages.
        failing: Messages that failed and are being retried.
        dead: Dead-lettered messages.
        lost: Messages that retention deleted before they were processed.
        shards: The state of each shard.
    """

    name: str
    waiting: int
    failing: int
    dead: int
    lost: int
    shards: tuple[ShardState, ...]


async def show(ctx: RequestContext) -> Page:
    """Show all topics, or one with its groups and its last messages."""
    name = ctx.query.text("topic")
    if not name:
        names, pager = paged(ctx, await topic_names(ctx.recipes))
        listed = [await read_topic(ctx.recipes, TopicKeys(name), groups) for name, groups in names]
        others = [] if listed else await elsewhere(ctx, RecipeKind.TOPIC)
        return Page(
            "topics.html",
            "Topics",
            {"topics": listed, "pager": pager, "elsewhere": others},
            _follows(ctx, ""),
            every=5.0,
        )
    keys = TopicKeys(name)
    topic, states, latest = await asyncio.gather(
        read_topic(ctx.recipes, keys),
        shards(ctx.recipes, keys),
        ctx.recipes.range(keys.messages, prefix=True, sort_by="mod", descending=True, limit=LATEST),
    )
    groups = _groups(states, await lost_by_group(ctx.recipes, keys, {state.group for state in states}))
    details = {
        "topic": topic,
        "keys": keys,
        "groups": groups,
        "dead": {group.name: await _dead_letters(ctx, keys, group.name) for group in groups if group.dead},
        "latest": [(to_message(keys, item), values.brief(item.value)) for item in latest],
    }
    return Page("topic.html", name, details, _follows(ctx, f"{name}/"), every=5.0)


async def _dead_letters(ctx: RequestContext, keys: TopicKeys, group: str) -> list[tuple[DeadLetter, str]]:
    letters = await DeadLetters(ctx.recipes, keys, group).read(limit=LATEST, timeout=None)
    return [(letter, values.brief(letter.message.value)) for letter in letters]


def _follows(ctx: RequestContext, rest: str) -> tuple[WatchTarget, ...]:
    return ctx.below(TOPICS + rest), ctx.below(CONSUMER_GROUPS + rest)


def _groups(states: Sequence[ShardState], lost: Mapping[str, int]) -> list[Group]:
    by_name: dict[str, list[ShardState]] = {}
    for state in states:
        by_name.setdefault(state.group, []).append(state)
    return [
        Group(
            name,
            sum(state.waiting for state in found),
            sum(state.failing for state in found),
            sum(state.dead for state in found),
            lost[name],
            tuple(found),
        )
        for name, found in by_name.items()
    ]
