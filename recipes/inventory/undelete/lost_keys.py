"""What was deleted or overwritten below a prefix, read from the history with a watch. Nothing is written.

A watch has no end of its own. That it has told everything shows by a later event, or by the answer to a progress
request. Older releases of etcd give that answer ahead of the events. There all keys are watched: each revision has an
event then, the last one too.
"""

from __future__ import annotations

import asyncio
import re
from collections import defaultdict
from collections.abc import AsyncGenerator
from contextlib import aclosing, suppress
from dataclasses import dataclass, field

from kvserver.errors import Code
from kvserver.proto.kv_pb2 import Event, KeyValue
from kvserver.proto.rpc_pb2 import WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse
from kvserver.wire.errors import GrpcError
from recipes.client.client import Client
from recipes.client.key_ranges import resolve
from recipes.client.rpc import MessageStream
from recipes.errors import ClientError, CompactedError, DeadlineExceededError, UnavailableError
from recipes.inventory.undelete.recipe_keys import is_bookkeeping, is_routine

FIRST_WINDOW_REVISIONS = 500
"""The history is read backwards in windows, each twice as long as the one before."""

WINDOW_REVISIONS_MAX = 64_000
"""The longest stretch of history whose old values are in memory at a time."""

SILENCE_SECONDS_MAX = 30.0
"""How long a server may say nothing while it is asked for the history."""

ASKING_SECONDS = 0.02
"""Between two progress requests: a server that is still catching up drops them."""


@dataclass(slots=True)
class Loss:
    """What one revision destroyed.

    Attributes:
        revision: The revision.
        deleted: The keys that it deleted, as they were.
        overwritten: The keys that it gave another value, as they were.
        by_recipe: Whether it wrote a key of a recipe's bookkeeping.
    """

    revision: int
    deleted: list[KeyValue] = field(default_factory=list)
    overwritten: list[KeyValue] = field(default_factory=list)
    by_recipe: bool = False

    @property
    def items(self) -> list[KeyValue]:
        """Both kinds."""
        return self.deleted + self.overwritten

    @property
    def is_routine(self) -> bool:
        """Whether programs do this all day, so that it is hardly the mistake that somebody looks for."""
        return is_routine(self.items, by_recipe=self.by_recipe)


async def newest_revision(client: Client, prefix: bytes) -> int:
    """Return the store's revision, asking for no more than a user of the prefix may read."""
    return (await client.range(prefix or b"\0", count_only=True)).revision


async def losses_backwards(
    client: Client, prefix: bytes, first: int, last: int, *, overwrites: bool
) -> AsyncGenerator[tuple[list[Loss], int], None]:
    """Yield the losses of the revisions from ``last`` down to ``first`` in parts, each with the revision reached.

    Raises:
        CompactedError: the history ends above ``first``; all that it has was yielded.
    """
    window = FIRST_WINDOW_REVISIONS
    compacted: CompactedError | None = None
    first = max(first, 2)  # revision 1 is the empty store
    while last >= first:
        start = max(first, last - window + 1)
        try:
            found = await read_losses(client, prefix, start, last, overwrites=overwrites)
        except CompactedError as error:
            if error.compact_revision < start:
                raise
            compacted, first = error, error.compact_revision + 1
            continue
        yield found[::-1], start
        last, window = start - 1, min(2 * window, WINDOW_REVISIONS_MAX)
    if compacted is not None:
        raise compacted


async def read_losses(client: Client, prefix: bytes, first: int, last: int, *, overwrites: bool = True) -> list[Loss]:
    """Return the losses of the revisions from ``first`` to ``last``, oldest first.

    Raises:
        CompactedError: what was there before ``first`` is forgotten.
    """
    deleted: dict[int, list[KeyValue]] = defaultdict(list)
    overwritten: dict[int, list[KeyValue]] = defaultdict(list)
    by_recipes: set[int] = set()
    async with aclosing(replay(client, prefix, first, last)) as events:
        async for event in events:
            is_deletion, revision = event.type == Event.DELETE, event.kv.mod_revision
            if not is_deletion and is_bookkeeping(event.kv.key):
                by_recipes.add(revision)
            if not is_deletion and (event.kv.version == 1 or not overwrites):
                continue
            if not event.HasField("prev_kv"):
                raise CompactedError(compact_revision=revision)
            if is_deletion or event.prev_kv.value != event.kv.value:
                (deleted if is_deletion else overwritten)[revision].append(event.prev_kv)
    revisions = sorted({*deleted, *overwritten})
    return [Loss(each, deleted[each], overwritten[each], each in by_recipes) for each in revisions]


async def replay(client: Client, prefix: bytes, first: int, last: int) -> AsyncGenerator[Event, None]:
    """Yield the events of the revisions from ``first`` to ``last``, which the store must have reached.

    Raises:
        CompactedError: what was there before ``first`` is forgotten.
        ClientError: the servers refused, or fell silent.
    """
    if last < max(first, 2):
        return
    asks = reports_progress((await client.maintenance.status()).version)
    key, end = resolve(b"", prefix if asks else b"", prefix=True)
    # From one revision earlier, so that the server refuses if the previous values are compacted.
    create = WatchCreateRequest(key=key, range_end=end, start_revision=max(1, first - 1), prev_kv=True)
    stream = await client.rpc.watch()
    _send(stream, WatchRequest(create_request=create))
    receiving = asyncio.ensure_future(stream.recv())
    try:
        while True:
            for _ in range(round(SILENCE_SECONDS_MAX / ASKING_SECONDS)):
                await asyncio.wait([receiving], timeout=ASKING_SECONDS)
                if receiving.done():
                    break
                if asks:
                    _send(stream, WatchRequest(progress_request=WatchProgressRequest()))
            else:
                raise DeadlineExceededError("the history did not come to its end: ask a member, not etcd grpc-proxy")
            response = receiving.result()
            if response is None:
                raise UnavailableError("the server stopped while the history was read")
            if response.compact_revision:
                raise CompactedError(compact_revision=response.compact_revision)
            if response.canceled:
                is_denied = "permission denied" in response.cancel_reason
                why = "" if asks else "; before etcd 3.5.13 the history is read with a watch of all keys"
                raise ClientError(Code.PERMISSION_DENIED if is_denied else Code.CANCELLED, response.cancel_reason + why)
            for event in response.events:
                if first <= event.kv.mod_revision <= last and event.kv.key.startswith(prefix):
                    yield event
            reached = response.events[-1].kv.mod_revision if response.events else response.header.revision
            if reached >= last and not response.created:
                return
            receiving = asyncio.ensure_future(stream.recv())
    finally:
        receiving.cancel()
        stream.cancel()


def _send(stream: MessageStream[WatchRequest, WatchResponse], request: WatchRequest) -> None:
    with suppress(GrpcError):  # the stream has ended, and its reader raises the reason
        stream.send(request)


def reports_progress(version: str) -> bool:
    """Return whether a server answers progress requests, and only after the events.

    >>> [reports_progress(version) for version in ("3.4.31", "3.5.1", "3.5.13", "3.7.0-rc.1")]
    [True, False, True, True]
    """
    numbers = tuple(map(int, re.findall(r"\d+", version)[:3]))
    return numbers >= (3, 5, 13) or (3, 4, 31) <= numbers < (3, 5)
