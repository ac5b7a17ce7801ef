"""Counts the messages that tighter limits would delete."""

from __future__ import annotations

import math
from dataclasses import replace

from recipes._core.live_scan import live_scan
from recipes._core.quantities import many
from recipes.client.client import Client
from recipes.ctl.admin.plan.findings import Finding, Plan
from recipes.pubsub.keys import TopicKeys
from recipes.pubsub.overdue import OverdueMessages
from recipes.pubsub.retention_policy import DEFAULT_POLICY, RetentionPolicy
from recipes.pubsub.retention_state import RetentionState, read_state
from recipes.pubsub.size_index import measure, split
from recipes.service.topics.declared_limits import next_topics
from recipes.service.topics.registry import TopicDeclaration, TopicRegistry


async def check_retention(plan: Plan, client: Client, topics: TopicRegistry) -> None:
    """Check the topics that the service names, and the first topics of each of its prefixes."""
    names = topics.named_topics()
    for declared in topics:
        if declared.is_prefix and declared.policy.is_declared:
            subject = f"the limits of topic prefix {declared.name!r}"
            with plan.checking(subject):
                first, rest = await next_topics(client, declared.name, b"")
                names.update(first)
                if rest:
                    plan.skip(subject, f"only its first {len(first)} topics were read")
    for name in sorted(names):
        if (limits := topics.limits_of(name)) is not None:
            with plan.checking(f"the limits of topic {name!r}"):
                await _check_topic(plan, client, name, limits)


async def _check_topic(plan: Plan, client: Client, name: str, declared: TopicDeclaration) -> None:
    state = await read_state(client, TopicKeys(name))
    policy = replace(declared.policy, prefix=declared.name if declared.is_prefix else "")
    if not state.messages or policy.yields_to(state.policy):
        return
    present = state.policy if state.policy.is_declared else DEFAULT_POLICY
    for option, count in (await _surplus(client, state, policy)).items():
        effect = f"its {option}= would delete about {count:,} of {many(state.messages, 'message')}"
        if count > 0 and _limit(policy, option) < _limit(present, option):
            remedy = f"Raise or remove {option}=, or deploy once no group needs the oldest messages."
            plan.add(Finding("messages_deleted", f"topic {name!r}", effect, remedy, count=count))
        elif count > state.messages / 2:
            # This release does not tighten the limit, so a small surplus is normal: messages accumulate between two
            # trims. Mention the surplus only if it is more than half of the messages.
            reason = f"{effect}; the recorded limit is at least as tight, but its release may have been rolled back"
            plan.skip(f"the limits of topic {name!r}", reason)


async def _surplus(client: Client, state: RetentionState, policy: RetentionPolicy) -> dict[str, int]:
    """Return how many messages exceed each limit."""
    surplus = {}
    if policy.declared_count is not None:
        surplus["keep_messages"] = state.messages - policy.declared_count
    if policy.keep_bytes is not None:
        through, _ = split(await measure(client, state, (), policy.keep_bytes), policy.keep_bytes)
        surplus["keep_bytes"] = await _count_through(client, state.keys, through)
    if policy.keep_seconds is not None:
        through = await OverdueMessages(client, state.keys, policy.keep_seconds).through()
        surplus["keep_seconds"] = await _count_through(client, state.keys, through)
    return surplus


def _limit(policy: RetentionPolicy, option: str) -> float:
    """Return the limit beyond which unhandled messages are deleted, or infinity."""
    limit: float | None = policy.declared_count if option == "keep_messages" else getattr(policy, option)
    return math.inf if limit is None else limit


async def _count_through(client: Client, keys: TopicKeys, offset: int) -> int:
    """Count the messages up to an offset. The servers' own counts ignore revision filters."""
    count = 0
    if offset:
        async for item in live_scan(client, keys.messages, None, keys_only=True):
            count += item.mod_revision <= offset
    return count
