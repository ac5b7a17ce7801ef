"""Parses a topic's newest messages with a subscription's model, because its publishers will send more like them.

A healthy group has no waiting messages that could show a mismatch. But every topic may have an invalid message, so
this is a warning only if the release is known to change the model, and the deployed one has not dead-lettered the
message.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import TypeAlias

from recipes.client.client import Client
from recipes.client.txn import Get
from recipes.client.types import Json, KeyValue
from recipes.ctl.admin.plan.findings import Finding, Plan, listed
from recipes.ctl.admin.plan.handlers import Deployed, HandlerId
from recipes.ctl.admin.plan.sample import READ_ITEMS, Sample
from recipes.pubsub.consumer_group.layout import read_created_group, shard_finder
from recipes.pubsub.keys import TopicKeys, prefix_span
from recipes.pubsub.subscriber import Message, to_message
from recipes.service.topics.subscription import MessageParser
from recipes.service.topics.subscription_record import BroadcastSubscription, Subscription

NEWEST_MESSAGES = 100


FIELDS_MAX = 500
"""The maximum number of fields to test. A limit is needed because a mapping may have other keys in each message."""

NAME_CHARS_MAX = 80

_OTHER_VALUES: tuple[Json, ...] = (None, "another value")

_Path: TypeAlias = tuple[str, ...]


async def check_newest(
    plan: Plan, client: Client, subscription: Subscription | BroadcastSubscription, deployed: Deployed
) -> None:
    """Warn if the newest messages do not fit. The waiting ones are left to the check of the group."""
    keys = TopicKeys(subscription.name)
    described = subscription.describe()
    subject = str(HandlerId.of(described))
    before = [one.get("models") for one in deployed.get(HandlerId.of(described), ())]
    may_be_changed = described.get("models") not in before
    # Compare the models only if the deployed state is known. That state is unknown if the subscription's record comes
    # from an older release, which stored no model. For a broadcast subscription, the state is also unknown if there is
    # no record, because only workers write records and a broadcast subscription can run without a worker.
    is_comparable = bool(deployed) and None not in before if isinstance(subscription, Subscription) else any(before)
    is_changed = is_comparable and may_be_changed

    start, end = prefix_span(keys.name) if subscription.is_prefix else keys.span()
    newest: Sequence[KeyValue] = list(
        await client.range(start, range_end=end, sort_by="mod", descending=True, limit=NEWEST_MESSAGES, keys_only=True)
    )
    if not newest and is_changed and any(before):
        plan.skip(f"the model of {subject}", "it has changed, and the topic has no message to validate")
    if before and may_be_changed:
        await _check_fields(plan, client, keys, subscription, newest)
    if isinstance(subscription, Subscription):
        newest = await _accepted_before(client, keys, subscription, newest)

    def validate(item: KeyValue) -> None:
        message = to_message(keys, item)
        if (parser := _parser_for(subscription, message)) is not None:
            parser.parse(message)

    sample = Sample(is_partial=False)
    await sample.read(client, [item.raw_key for item in newest], validate)
    if not sample.invalid:
        return
    effect = f"its model rejects {sample.invalid:,} of {sample.counted('recent message')} ({sample.error})"
    if is_changed:
        remedy = "Make the model accept them, for example with a default for a new field, or update the publishers."
        if sample.lacks_kind:
            remedy = "Deploy the publishers first, so that every message has the field that match= names."
        plan.warn(Finding("newest_messages_invalid", subject, effect, remedy, count=sample.invalid))
    else:
        plan.skip(f"the model of {subject}", f"{effect}, and no record shows that an earlier release accepts them")


def _parser_for(subscription: Subscription | BroadcastSubscription, message: Message) -> MessageParser | None:
    router = subscription.router if isinstance(subscription, Subscription) else None
    return subscription.parser if router is None else router().parser_for(message)


async def _check_fields(
    plan: Plan,
    client: Client,
    keys: TopicKeys,
    subscription: Subscription | BroadcastSubscription,
    newest: Sequence[KeyValue],
) -> None:
    """Name the fields that the model ignores. A renamed field with a default is valid, but has lost its value."""
    ignored = _IgnoredFields(partial(_parser_for, subscription))
    raw_keys = [item.raw_key for item in newest]
    await Sample(is_partial=False).read(client, raw_keys, lambda item: ignored.add(to_message(keys, item)))
    subject = f"the fields of {HandlerId.of(subscription.describe())}"
    if ignored.names:
        reason = (
            f"this release would ignore {listed(ignored.names)} in recent messages, which the previous one may read"
        )
        plan.skip(subject, reason)
    elif not ignored.is_complete:
        plan.skip(subject, "the plan cannot tell whether this release still reads every field of recent messages")


async def _accepted_before(
    client: Client, keys: TopicKeys, subscription: Subscription, newest: Sequence[KeyValue]
) -> list[KeyValue]:
    """Return the messages that the group has handled: not waiting, dead-lettered or older than the group."""
    layout = await read_created_group(client, keys, subscription.group)
    if layout is None:
        return [] if subscription.options.replay else list(newest)
    shard_of = shard_finder(keys, len(layout.shards))
    handled = [
        item
        for item in (newest if layout.shards else ())
        if item.mod_revision > layout.start
        and layout.shards[shard_of(item.raw_key)].has_handled(item.mod_revision, keys.message_id(item.key))
    ]
    dead_letters, _, _ = keys.dead_letters(subscription.group)
    accepted = []
    for first in range(0, len(handled), READ_ITEMS):
        items = handled[first : first + READ_ITEMS]
        reads = [Get(dead_letters + item.key.removeprefix(keys.messages), count_only=True) for item in items]
        found = await client.txn(then=reads)
        accepted += [item for index, item in enumerate(items) if not found.range(index).count]
    return accepted


class _IgnoredFields:
    """Collects the ignored fields of a subscription's messages. Each field is tried once for each handler.

    A handler's model ignores the old name of a renamed field, for example. A schema does not show what aliases and
    validators read, so each field gets other values, and the model's results are compared.

    Args:
        parser_for: Returns the parser of a message's handler, or None if its kind has none.

    Attributes:
        is_complete: Whether every field could be tried.
    """

    def __init__(self, parser_for: Callable[[Message], MessageParser | None]) -> None:
        self._parser_for = parser_for
        self._tried: set[tuple[MessageParser, _Path]] = set()
        self._ignored: set[_Path] = set()
        self.is_complete = True

    @property
    def names(self) -> set[str]:
        """The dotted names of the outermost ignored fields."""
        outermost = (path for path in self._ignored if path[:-1] not in self._ignored)
        return {".".join(path)[:NAME_CHARS_MAX] for path in outermost}

    def add(self, message: Message) -> None:
        """Test which fields of a message the model ignores. Raises if it is not JSON, or if the model rejects it."""
        parser = self._parser_for(message)
        if parser is None:
            return
        payload = json.loads(message.value)

        def parse(changed: Json) -> object:
            variant = replace(message, value=json.dumps(changed).encode())
            return parser.parse(variant) if self._parser_for(variant) is parser else None

        original = parse(payload)
        # Give up if parsing the same payload twice gives different results, for example because of a default_factory.
        # The comparison below would not work then.
        if parse(payload) != original:
            self.is_complete = False
            return
        for path, variants in _fields(payload):
            if (parser, path) in self._tried:
                continue
            if len(self._tried) == FIELDS_MAX:
                self.is_complete = False
                return
            self._tried.add((parser, path))
            # If the model rejects a changed value, it evidently reads the field, so the field is not ignored.
            with suppress(Exception):
                if all(parse(variant) == original for variant in variants):
                    self._ignored.add(path)


def _fields(payload: Json) -> Iterator[tuple[_Path, list[Json]]]:
    """Yield each field's path, and copies of the payload with other values in it. A list's first item stands for all.

    >>> next(_fields([{"a": 1}, 2]))
    (('a',), [[{'a': None}, 2], [{'a': 'another value'}, 2]])
    """
    if isinstance(payload, list) and payload:
        for path, variants in _fields(payload[0]):
            yield path, [[variant, *payload[1:]] for variant in variants]
    elif isinstance(payload, dict):
        for name, value in payload.items():
            yield (name,), [{**payload, name: other} for other in _OTHER_VALUES]
            for path, variants in _fields(value):
                yield (name, *path), [{**payload, name: variant} for variant in variants]
