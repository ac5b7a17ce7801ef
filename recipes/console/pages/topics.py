"""Topic pages: messages and the progress of consumer groups."""

from __future__ import annotations

import asyncio

from recipes.console import values
from recipes.console.formatting import many, readable
from recipes.console.group_causes import group_cause, oldest_age
from recipes.console.pages.jobs import valid_arguments
from recipes.console.pagination import paged
from recipes.console.recipe_alerts import elsewhere
from recipes.console.request_context import Done, Page, RequestContext, WatchTarget
from recipes.inventory.key_classifier import RecipeKind
from recipes.inventory.topics import read_groups, read_topic, topic_names
from recipes.pubsub.consumer_group.dead_letters import DeadLetter, DeadLetters
from recipes.pubsub.keys import CONSUMER_GROUPS, TOPICS, TopicKeys
from recipes.pubsub.subscriber import to_message
from recipes.pubsub.topic import Topic

LATEST = 10
"""The number of messages shown, and of dead letters per group."""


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
    topic, groups, latest = await asyncio.gather(
        read_topic(ctx.recipes, keys),
        read_groups(ctx.recipes, keys),
        ctx.recipes.range(keys.messages, prefix=True, sort_by="mod", descending=True, limit=LATEST),
    )
    details = {
        "topic": topic,
        "keys": keys,
        "groups": groups,
        "causes": {group.name: group_cause(ctx.namespace, name, group.name, group.state) for group in groups},
        "oldest_age": oldest_age,
        "dead": {group.name: await _dead_letters(ctx, keys, group.name) for group in groups if group.dead},
        "latest": [(to_message(keys, item), values.brief(item.value)) for item in latest],
    }
    return Page("topic.html", name, details, _follows(ctx, f"{name}/"), every=5.0)


async def _dead_letters(ctx: RequestContext, keys: TopicKeys, group: str) -> list[tuple[DeadLetter, str]]:
    letters = await DeadLetters(ctx.recipes, keys, group).read(limit=LATEST, timeout=None)
    return [(letter, values.brief(letter.message.value)) for letter in letters]


def _follows(ctx: RequestContext, rest: str) -> tuple[WatchTarget, ...]:
    return ctx.below(TOPICS + rest), ctx.below(CONSUMER_GROUPS + rest)


async def change(ctx: RequestContext) -> Done:
    """Redeliver one dead letter of a group, or all."""
    name = ctx.query.text("topic")
    group = ctx.form.text("group")
    message_id = ctx.form.text("retry")
    with valid_arguments():
        count = await Topic(ctx.recipes, name).consume(group).retry(*([message_id] if message_id else []))
    return Done(f"{many(count, 'message')} requeued for {readable(group)}.", ctx.link("/topics", topic=name))
