"""Topics, and how far their consumer groups are."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from recipes.console import values
from recipes.console.pagination import paged
from recipes.console.recipe_alerts import elsewhere
from recipes.console.request_context import Follow, Page, Visit
from recipes.inventory.key_classifier import RecipeKind
from recipes.inventory.topics import ShardState, lost_by_group, read_topic, shards, topic_names
from recipes.pubsub.consumer_group.dead_letters import DeadLetter, DeadLetters
from recipes.pubsub.keys import CONSUMER_GROUPS, TOPICS, TopicKeys

LATEST = 10
"""Messages that a page shows, and dead letters of each group."""


@dataclass(frozen=True, slots=True)
class Group:
    """A consumer group over all its shards.

    Attributes:
        name: Its name.
        waiting: Messages that it has not handled.
        failing: Messages that failed, and are tried again.
        dead: Messages that it gave up.
        lost: Messages that retention deleted before it had handled them.
        shards: The shards.
    """

    name: str
    waiting: int
    failing: int
    dead: int
    lost: int
    shards: tuple[ShardState, ...]


async def show(visit: Visit) -> Page:
    """Show all topics, or one with its groups and its last messages."""
    name = visit.query.text("topic")
    if not name:
        names, pager = paged(visit, await topic_names(visit.recipes))
        listed = [await read_topic(visit.recipes, TopicKeys(name), groups) for name, groups in names]
        others = [] if listed else await elsewhere(visit, RecipeKind.TOPIC)
        return Page(
            "topics.html",
            "Topics",
            {"topics": listed, "pager": pager, "elsewhere": others},
            _follows(visit, ""),
            every=5.0,
        )
    keys = TopicKeys(name)
    topic, states, latest = await asyncio.gather(
        read_topic(visit.recipes, keys),
        shards(visit.recipes, keys),
        visit.recipes.range(keys.messages, prefix=True, sort_by="mod", descending=True, limit=LATEST),
    )
    groups = _groups(states, await lost_by_group(visit.recipes, keys, {state.group for state in states}))
    details = {
        "topic": topic,
        "groups": groups,
        "dead": {group.name: await _dead_letters(visit, keys, group.name) for group in groups if group.dead},
        "latest": [(item, values.brief(item.value)) for item in latest],
    }
    return Page("topic.html", name, details, _follows(visit, f"{name}/"), every=5.0)


async def _dead_letters(visit: Visit, keys: TopicKeys, group: str) -> list[tuple[DeadLetter, str]]:
    letters = await DeadLetters(visit.recipes, keys, group).read(limit=LATEST, timeout=None)
    return [(letter, values.brief(letter.message.value)) for letter in letters]


def _follows(visit: Visit, rest: str) -> tuple[Follow, ...]:
    return visit.below(TOPICS + rest), visit.below(CONSUMER_GROUPS + rest)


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
