"""Finds deleted and overwritten keys under a prefix by replaying the history with a watch. Read-only.

A watch never ends, so the replay is complete at a later event or at the response to a progress request. Older etcd
releases send that response ahead of the events. With those, all keys are watched, so that every revision has an event,
including the last.
"""

from __future__ import annotations

import asyncio
import re
from collections import defaultdict
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass, field

from kvserver.errors import Code
from kvserver.proto.conventions import EVERY_KEY
from kvserver.proto.kv_pb2 import Event, KeyValue
from kvserver.proto.rpc_pb2 import WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse
from kvserver.wire.errors import GrpcError
from recipes.client.client import Client
from recipes.client.key_ranges import resolve
from recipes.client.transport.rpc import MessageStream
from recipes.ctl.inventory.reading.scanning import KeyRange
from recipes.ctl.operations.undelete.recipe_keys import is_bookkeeping, is_routine
from recipes.errors import ClientError, CompactedError, DeadlineExceededError, UnavailableError

FIRST_WINDOW_REVISIONS = 500
"""The history is read backwards in windows, each twice as long as the one before."""

WINDOW_REVISIONS_MAX = 64_000
"""The largest window, which bounds the old values held in memory."""

IDLE_SECONDS_MAX = 30.0
"""The idle timeout while replaying the history."""

PROGRESS_INTERVAL_SECONDS = 0.02
"""The interval between progress requests. A server drops them while it is still catching up."""


@dataclass(slots=True)
class Loss:
    """The values that one revision destroyed.

    Attributes:
        revision: The revision.
        deleted: The previous key-values of the keys it deleted.
        overwritten: The previous key-values of the keys it changed.
        by_recipe: Whether it also wrote a recipe's bookkeeping key.
    """

    revision: int
    deleted: list[KeyValue] = field(default_factory=list)
    overwritten: list[KeyValue] = field(default_factory=list)
    by_recipe: bool = False

    @property
    def items(self) -> list[KeyValue]:
        """The deleted and the overwritten key-values."""
        return self.deleted + self.overwritten

    @property
    def is_routine(self) -> bool:
        """Whether this is normal recipe activity, and so unlikely to be the mistake to undo."""
        return is_routine(self.items, by_recipe=self.by_recipe)


async def newest_revision(client: Client, prefix: bytes) -> int:
    """Return the store's revision, needing only read permission on the prefix."""
    return (await client.range(prefix or b"\0", count_only=True)).revision


async def losses_backwards(
    client: Client, prefix: bytes, first: int, last: int, *, overwrites: bool, spans: Sequence[KeyRange] = ()
) -> AsyncGenerator[tuple[list[Loss], int], None]:
    """Yield the losses from revision ``last`` down to ``first`` in batches, each with the revision reached.

    Raises:
        CompactedError: The history is compacted above ``first``. All remaining history was yielded.
    """
    window = FIRST_WINDOW_REVISIONS
    compacted: CompactedError | None = None
    # Revision 1 is the empty store, so the first change is at revision 2.
    first = max(first, 2)
    while last >= first:
        start = max(first, last - window + 1)
        try:
            found = await read_losses(client, prefix, start, last, overwrites=overwrites, spans=spans)
        except CompactedError as error:
            if error.compact_revision < start:
                raise
            compacted, first = error, error.compact_revision + 1
            continue
        yield found[::-1], start
        last, window = start - 1, min(2 * window, WINDOW_REVISIONS_MAX)
    if compacted is not None:
        raise compacted


async def read_losses(
    client: Client, prefix: bytes, first: int, last: int, *, overwrites: bool = True, spans: Sequence[KeyRange] = ()
) -> list[Loss]:
    """Return the losses from revision ``first`` to ``last``, oldest first.

    With ``spans``, only those parts of the prefix are read.

    Raises:
        CompactedError: The values before ``first`` are compacted.
    """
    deleted: dict[int, list[KeyValue]] = defaultdict(list)
    overwritten: dict[int, list[KeyValue]] = defaultdict(list)
    by_recipes: set[int] = set()
    async with aclosing(_replay_each(client, spans or [resolve(b"", prefix, prefix=True)], first, last)) as events:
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


async def _replay_each(client: Client, spans: Sequence[KeyRange], first: int, last: int) -> AsyncGenerator[Event, None]:
    for span in spans:
        async with aclosing(replay(client, span, first, last)) as events:
            async for event in events:
                yield event


async def replay(
    client: Client, span: KeyRange, first: int, last: int, *, ends_with_event: bool = False
) -> AsyncGenerator[Event, None]:
    """Yield the events of a range from revision ``first`` to ``last``, which the store must have reached.

    With ``ends_with_event``, the caller knows that the range has an event at ``last``, so no progress is needed.

    Raises:
        CompactedError: The values before ``first`` are compacted.
        ClientError: The watch was rejected or timed out.
    """
    if last < max(first, 2):
        return
    asks = not ends_with_event and reports_progress((await client.maintenance.status()).version)
    is_narrow = asks or ends_with_event
    key, end = span if is_narrow else resolve(b"", b"", prefix=True)
    # Start one revision earlier, so that the server rejects the watch if the previous values are compacted.
    create = WatchCreateRequest(key=key, range_end=end, start_revision=max(1, first - 1), prev_kv=True)
    stream = await client.rpc.watch()
    _send(stream, WatchRequest(create_request=create))
    receiving = asyncio.ensure_future(stream.recv())
    try:
        while True:
            for _ in range(round(IDLE_SECONDS_MAX / PROGRESS_INTERVAL_SECONDS)):
                await asyncio.wait([receiving], timeout=PROGRESS_INTERVAL_SECONDS)
                if receiving.done():
                    break
                if asks:
                    _send(stream, WatchRequest(progress_request=WatchProgressRequest()))
            else:
                raise DeadlineExceededError(
                    "timed out reading the history: connect to a member, not to etcd grpc-proxy"
                )
            response = receiving.result()
            if response is None:
                raise UnavailableError("the server stopped while the history was being read")
            if response.compact_revision:
                raise CompactedError(compact_revision=response.compact_revision)
            if response.canceled:
                is_denied = "permission denied" in response.cancel_reason
                why = "" if is_narrow else "; before etcd 3.5.13 the history is read with a watch of all keys"
                raise ClientError(Code.PERMISSION_DENIED if is_denied else Code.CANCELLED, response.cancel_reason + why)
            for event in response.events:
                if first <= event.kv.mod_revision <= last and is_in(event.kv.key, span):
                    yield event
            reached = response.events[-1].kv.mod_revision if response.events else response.header.revision
            if reached >= last and not response.created:
                return
            receiving = asyncio.ensure_future(stream.recv())
    finally:
        receiving.cancel()
        stream.cancel()


def is_in(key: bytes, span: KeyRange) -> bool:
    """Return whether a range contains a key. A range without an end is a single key."""
    start, end = span
    return key == start or (start < key and (end == EVERY_KEY or key < end))


def _send(stream: MessageStream[WatchRequest, WatchResponse], request: WatchRequest) -> None:
    # If the stream has ended, the next `recv` raises the reason.
    with suppress(GrpcError):
        stream.send(request)


def reports_progress(version: str) -> bool:
    """Return whether a server responds to progress requests, and only after all earlier events.

    >>> [reports_progress(version) for version in ("3.4.31", "3.5.1", "3.5.13", "3.7.0-rc.1")]
    [True, False, True, True]
    """
    numbers = tuple(map(int, re.findall(r"\d+", version)[:3]))
    return numbers >= (3, 5, 13) or (3, 4, 31) <= numbers < (3, 5)
