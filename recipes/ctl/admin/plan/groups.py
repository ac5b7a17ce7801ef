"""Checks a subscription: what a new group would replay, whether the waiting messages fit, and its shards."""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection, Sequence

from recipes._core.live_scan import live_scan
from recipes._core.quantities import many
from recipes.client.client import Client
from recipes.client.types import KeyValue
from recipes.ctl.admin.plan.findings import Finding, Plan, listed
from recipes.ctl.admin.plan.handlers import Deployed, HandlerId, kinds_of
from recipes.ctl.admin.plan.sample import check_sample
from recipes.pubsub.arguments import DEFAULT_REPLAY
from recipes.pubsub.consumer_group.layout import read_created_group, shard_finder
from recipes.pubsub.consumer_group.offsets import ShardProgress
from recipes.pubsub.consumer_group.replay import earlier_groups
from recipes.pubsub.keys import TopicKeys
from recipes.pubsub.subscriber import to_message
from recipes.service.topics.group_kinds import EVERY_KIND, Kinds
from recipes.service.topics.subscription_record import Subscription


async def waiting_messages(client: Client, keys: TopicKeys, shards: Sequence[ShardProgress]) -> AsyncIterator[KeyValue]:
    """Yield the keys of the messages that a group has not handled, given its progress."""
    shard_of = shard_finder(keys, len(shards))
    async for item in live_scan(client, keys.messages, None, keys_only=True):
        if not shards[shard_of(item.raw_key)].has_handled(item.mod_revision, keys.message_id(item.key)):
            yield item


class GroupCheck:
    """Adds the findings about one subscription to a plan."""

    def __init__(self, plan: Plan, client: Client, subscription: Subscription) -> None:
        self._plan = plan
        self._client = client
        self._subscription = subscription
        self._keys = TopicKeys(subscription.name)
        self._group = subscription.group
        self._id = HandlerId.of(subscription.describe())
        self._subject = str(self._id)

    async def run(self, deployed: Deployed, declared_shards: int | None, undeclared: Collection[HandlerId]) -> None:
        """Check the group, whether or not it exists. ``undeclared`` has the service's handlers that are removed."""
        layout = await read_created_group(self._client, self._keys, self._group)
        if layout is not None:
            self._check_shards(len(layout.shards), declared_shards)
            progress = layout.shards or [ShardProgress(layout.start)]
            await self._check_messages(progress, [kinds_of(one) for one in deployed.get(self._id, ())] or [EVERY_KIND])
        elif self._subscription.options.replay:
            await self._check_replay(undeclared)
            await self._check_messages([ShardProgress(0)], [])

    def _check_shards(self, stored: int, declared: int | None) -> None:
        if stored and declared is not None and stored != declared:
            effect = f"its shards change from {stored} to {declared}, once all members declare that"
            self._plan.add(Finding("shards_changed", self._subject, effect))

    async def _check_replay(self, undeclared: Collection[HandlerId]) -> None:
        count = (await self._client.range(self._keys.messages, prefix=True, count_only=True)).count
        if not count:
            return
        effect = f"it is new, and would replay {many(count, 'retained message')}"
        remedy = "Pass replay=True to handle them, or replay=False to skip them."
        earlier = await earlier_groups(self._client, self._keys, self._group)
        if earlier is None:
            self._plan.skip(f"the other groups of topic {self._keys.name!r}", "this user may not read them")
            remedy += " If the service was renamed, pass its old name as Service(formerly=)."
        elif earlier:
            effect += f"; some were already handled by {', '.join(repr(one.name) for one in earlier)}"
            choices = " or ".join(f"formerly={one.name!r}" for one in earlier)
            remedy += f" If the service was renamed, pass {choices} to Service."
        is_decided = self._subscription.options.replay is not DEFAULT_REPLAY
        self._plan.add(Finding("group_replays", self._subject, effect, "" if is_decided else remedy, count=count))
        removed = {one.group for one in undeclared if (one.kind, one.name) == ("subscription", self._keys.name)}
        if earlier is not None:
            removed &= {one.name for one in earlier}
        if is_decided and removed:
            effect = (
                f"it would replay {many(count, 'retained message')}, while {listed(map(repr, removed))} is no longer "
                "declared; after a rename, that repeats its work"
            )
            remedy = (
                f"If the service was renamed, pass formerly={min(removed)!r} to Service. "
                f"If only the group was, pass group={min(removed)!r}."
            )
            self._plan.warn(Finding("replay_after_rename", self._subject, effect, remedy, count=count))

    async def _check_messages(self, progress: Sequence[ShardProgress], before: Sequence[Kinds | None]) -> None:
        """Parse the waiting messages. A kind without a handler matters only if the group handled it ``before``."""
        subscription = self._subscription
        router = None if subscription.router is None else subscription.router()
        dropped: list[str] = []
        unknown: set[str] = set()

        def validate(item: KeyValue) -> None:
            message = to_message(self._keys, item)
            if router is None:
                subscription.parser.parse(message)
            elif (parser := router.parser_for(message)) is not None:
                parser.parse(message)
            else:
                kind = f"{router.kinds.kind_of(message)!r:.80}"
                if any(kinds is not None and kinds.accepts(message) for kinds in before):
                    dropped.append(kind)
                elif None in before:
                    unknown.add(kind)

        waiting = waiting_messages(self._client, self._keys, progress)
        sample = await check_sample(self._plan, self._client, f"the messages of {self._subject}", waiting, validate)
        checked = sample.counted("waiting message")
        if sample.invalid:
            effect = f"it would dead-letter {sample.invalid:,} of {checked} ({sample.error})"
            alternative = "let the old release handle them" if before else "pass replay=False"
            remedy = f"Make the model accept them, for example with a default for each new field, or {alternative}."
            if sample.lacks_kind:
                remedy = (
                    "Deploy the publishers first, so that every message has the field that match= names. "
                    f"For the waiting messages, {alternative}."
                )
            self._plan.add(Finding("messages_invalid", self._subject, effect, remedy, count=sample.invalid))
        if dropped:
            effect = f"it would ignore {len(dropped):,} of {checked}, with kinds such as {min(dropped)}"
            remedy = "Keep a handler for each of their kinds until the group has caught up."
            self._plan.add(Finding("messages_ignored", self._subject, effect, remedy, count=len(dropped)))
        if unknown:
            self._plan.skip(
                f"the kinds of {self._subject}",
                f"it would ignore waiting kinds such as {listed(unknown)}, and the "
                "deployed release has not recorded whether it handles them",
            )
