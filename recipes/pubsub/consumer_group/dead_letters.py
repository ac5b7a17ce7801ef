"""Messages that a consumer group put aside, and those that are to be handled once more.

Keys, each followed by ``<topic>/<group>/<id>``:

- ``topics.dead/``: a dead letter: the message and why it failed last, as JSON;
- ``topics.dead.values/``: the message's value, when the letter has no room for it;
- ``topics.revived/``, then ``/<offset>``: a message that is to be handled once more, with its value. Whoever has the
  message's shard hands it out, and deletes the key when it is handled or put aside again.
"""

from __future__ import annotations

import json
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from typing import TypeVar

from recipes._base.arguments import whole_number
from recipes._core.expiry import Expiry
from recipes._core.redelivery import is_too_large
from recipes.client.client import Client
from recipes.client.key_ranges import to_bytes, to_text
from recipes.client.txn import Compare, Delete, ModRevision, Put
from recipes.client.types import KeyValue, TxnResult
from recipes.errors import ClientError
from recipes.pubsub.consumer_group.offsets import Aside
from recipes.pubsub.keys import Span, TopicKeys
from recipes.pubsub.subscriber import Message

LETTER_BYTES_MAX = 1200 * 1024
"""Bytes of the letters in one txn; servers accept requests of 1.5 MiB."""

REASON_CHARACTERS_MAX = 10_000
"""Characters of an error that are kept with a message."""

SHORT_REASON_CHARACTERS = 500
"""The same if the servers reject the letter for its size."""

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class DeadLetter:
    """A message that was put aside.

    Attributes:
        message: The message as it was published.
        tries: How often it failed.
        error: Why, the last time.
        dead_at: When it became a dead letter, in Unix seconds on its consumer's clock; 0 if that is unknown.
    """

    message: Message
    tries: int
    error: str
    dead_at: int = field(default=0, compare=False)


def _record(aside: Aside, error: str, **value: str | bool) -> str:
    record = {"offset": aside.message.offset, "tries": aside.tries, "error": error, "dead_at": int(time.time())}
    return json.dumps({**record, **value})


class DeadLetters:
    """The dead letters of one consumer group.

    Args:
        client: The client.
        keys: The topic's keys.
        group: The group's name.
        keep: Seconds that letters are kept; for ever when None.
    """

    def __init__(self, client: Client, keys: TopicKeys, group: str, *, keep: float | timedelta | None = None) -> None:
        self._client = client
        self._keys = keys
        self._letters, self._values, self._revived = keys.dead_letters(group)
        self._expiry = Expiry(client, keep)

    # writing letters

    def letter(self, aside: Aside) -> list[Put]:
        """Return what to write for a message that is put aside."""
        message, error = aside.message, aside.reason[:REASON_CHARACTERS_MAX]
        key = f"{self._letters}{message.id}"
        letter = _record(aside, error, value=to_text(message.value))
        if len(letter) <= LETTER_BYTES_MAX:  # JSON escapes what is not ASCII
            return [Put(key, letter)]
        letter = _record(aside, error, value="", value_apart=True)
        return [Put(key, letter), Put(f"{self._values}{message.id}", message.value)]

    async def write_singly(self, aside: Aside, guard: Compare) -> None:
        """Write a letter in the smallest possible requests, for servers with a lower size limit than the default."""
        message, error = aside.message, aside.reason[:SHORT_REASON_CHARACTERS]

        def commit(puts: Sequence[Put]) -> Awaitable[TxnResult]:
            return self._client.txn(when=[guard], then=puts)

        try:
            await self.write([Put(f"{self._values}{message.id}", message.value)], commit)
        except ClientError as rejected:
            if not is_too_large(rejected):
                raise
            error = f"{error} (the value is too large for a dead letter, and is left out)"
        await self.write(
            [Put(f"{self._letters}{message.id}", _record(aside, error, value="", value_apart=True))], commit
        )

    async def write(self, letters: Sequence[Put], commit: Callable[[Sequence[Put]], Awaitable[T]]) -> T:
        """Have ``commit(letters)`` write letters that go when their time has passed; return its result."""
        return await self._expiry.write(letters, commit)

    # for people

    async def read(self, *, limit: int, timeout: float | timedelta | None) -> list[DeadLetter]:
        """Return letters, oldest first."""
        found = await self._client.range(
            self._letters, prefix=True, sort_by="create", limit=whole_number("limit", limit), timeout=timeout
        )
        return [await self._letter(item, timeout) for item in found]

    async def _letter(self, item: KeyValue, timeout: float | timedelta | None) -> DeadLetter:
        record = json.loads(item.value)
        message_id = item.key.removeprefix(self._letters)
        value = to_bytes(record["value"])
        if record.get("value_apart"):
            apart = await self._client.get(f"{self._values}{message_id}", timeout=timeout)
            value = b"" if apart is None else apart.value
        message = Message(self._keys.name, message_id, record["offset"], value)
        return DeadLetter(message, record["tries"], record["error"], record.get("dead_at", 0))

    async def revive(self, ids: Sequence[str], timeout: float | timedelta | None) -> int:
        """Have messages handled again: those with these ids, or all without any; return how many."""
        count = 0
        async for item in self._client.scan(self._letters, timeout=timeout):
            if ids and item.key.removeprefix(self._letters) not in ids:
                continue
            message = (await self._letter(item, timeout)).message
            result = await self._client.txn(
                when=[ModRevision(item.key) == item.mod_revision],
                then=[
                    Delete(item.key),
                    Delete(f"{self._values}{message.id}"),
                    Put(self._revived_key(message), message.value),
                ],
                timeout=timeout,
            )
            count += result.succeeded  # else somebody else was faster
        return count

    # revived messages

    def _revived_key(self, message: Message) -> str:
        return f"{self._revived}{message.id}/{message.offset}"

    def revived_in(self, span: Span) -> Span:
        """Return where the revived messages of a shard are, given the keys of all its messages."""
        messages, revived = to_bytes(self._keys.messages), to_bytes(self._revived)
        first, end = span
        if end.startswith(messages):
            return revived + first.removeprefix(messages), revived + end.removeprefix(messages)
        return revived + first.removeprefix(messages), revived[:-1] + b"0"  # "0" comes after "/"

    def revived(self, item: KeyValue) -> Message:
        """Return the message of a key."""
        message_id, _, offset = item.key.removeprefix(self._revived).rpartition("/")
        return Message(self._keys.name, message_id, int(offset), item.value)

    def ending(self, message: Message) -> Delete:
        """Return the write that ends a revived message: it is handled, or put aside again."""
        return Delete(self._revived_key(message))
