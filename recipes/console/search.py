"""Looking for a text in keys and values, a portion at a time.

Each portion takes a fraction of a second and says where the next one begins. So whoever looks sees hits at once, and
can stop at any moment.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Iterable
from contextlib import aclosing
from dataclasses import dataclass

from kvserver.errors import Code
from kvserver.proto import kv_pb2, rpc_pb2
from kvserver.proto.conventions import EVERY_KEY, prefix_end
from recipes.client.client import Client
from recipes.client.lease_clock import now
from recipes.errors import ClientError

PORTION_SECONDS = 0.12
HITS_MAX = 50
"""When a portion ends."""

PAGE_KEYS = 500

AROUND_BYTES = 40
"""What is shown of a value on each side of a hit."""


@dataclass(frozen=True, slots=True)
class Hit:
    """A key that has the text in its name or in its value.

    Attributes:
        key: The key.
        around: The part of the value with the text, b"" when only the name has it.
    """

    key: bytes
    around: bytes


@dataclass(frozen=True, slots=True)
class Portion:
    """What a part of the search found.

    Attributes:
        hits: The hits.
        searched: How many keys were looked at.
        next: Where to go on, b"" at the end.
    """

    hits: tuple[Hit, ...]
    searched: int
    next: bytes


async def search(
    client: Client, text: bytes, *, below: bytes = b"", start: bytes = b"", counted: bool = False
) -> Portion:
    """Look for a text, whatever the case of its letters.

    Args:
        client: The client.
        text: The text.
        below: Only in keys that begin so.
        start: Where to go on, as an earlier portion said.
        counted: Whether the servers count keys quickly: then pages are the gentler way to read many.
    """
    wanted = text.lower()
    began = now()
    hits: list[Hit] = []
    searched = 0
    async with aclosing(_parts(client, max(start, below) or EVERY_KEY, prefix_end(below), counted)) as parts:
        async for part in parts:
            for kv in part:
                searched += 1
                place = kv.value.lower().find(wanted)
                if place >= 0 or wanted in kv.key.lower():
                    around = kv.value[max(0, place - AROUND_BYTES) : place + len(wanted) + AROUND_BYTES]
                    hits.append(Hit(kv.key, around if place >= 0 else b""))
                if len(hits) == HITS_MAX:
                    return Portion(tuple(hits), searched, kv.key + b"\0")
            if part and now() - began > PORTION_SECONDS:
                return Portion(tuple(hits), searched, part[-1].key + b"\0")
    return Portion(tuple(hits), searched, b"")


async def _parts(client: Client, start: bytes, end: bytes, counted: bool) -> AsyncGenerator[list[kv_pb2.KeyValue]]:
    """Yield the key-values of a range, some at a time: by pages, or as a stream where pages would cost much."""
    if client.rpc.streams_ranges and not counted:
        stream = await client.rpc.range_stream(rpc_pb2.RangeRequest(key=start, range_end=end))
        try:
            while (part := await stream.recv()) is not None:
                yield list(part.range_response.kvs)
            return
        except ClientError as error:
            if error.code != Code.UNIMPLEMENTED:
                raise
            client.rpc.streams_ranges = False
        finally:
            stream.cancel()
    while True:
        answer = await client.rpc.kv.range(rpc_pb2.RangeRequest(key=start, range_end=end, limit=PAGE_KEYS))
        yield list(answer.kvs)
        if not answer.more:
            return
        start = answer.kvs[-1].key + b"\0"


def parts_of(text: str, wanted: str) -> Iterable[tuple[str, bool]]:
    """Return a text in parts, each with whether it is what was looked for.

    >>> list(parts_of("To Ada, to Bob", "TO"))
    [('To', True), (' Ada, ', False), ('to', True), (' Bob', False)]
    """
    place, low, wanted = 0, text.lower(), wanted.lower()
    while wanted and len(low) == len(text) and (found := low.find(wanted, place)) >= 0:
        if found > place:
            yield text[place:found], False
        place = found + len(wanted)
        yield text[found:place], True
    if place < len(text):
        yield text[place:], False
