"""Lets a client's subscribers of one key range share a watch, and decodes each event once.

Every subscriber begins with a watch of its own, so the server checks its permissions and its start revision. Two
watches that need the same revision next would deliver the same events from then on, and are merged. That happens at
their start if nothing was written in between, and otherwise with the next message.

Each subscriber has its own bounded :class:`Inbox`, with the limits of :mod:`recipes.client.watcher`. When that is full,
it moves to a paused watch of its own, which resumes without a gap. So a slow subscriber holds up no other.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import groupby
from operator import attrgetter
from typing import Generic, TypeVar

from kvserver.errors import Code
from kvserver.proto import kv_pb2
from recipes._runtime.lifecycle import Condition
from recipes.client.client import Client
from recipes.client.transport.watch import WatchHub, WatchSink, WatchSpec
from recipes.client.watcher import EVENT_BYTES, QUEUE_BYTES_MAX, QUEUE_EVENTS_MAX, UNREAD_BYTES_MAX
from recipes.errors import ClientError, ForkedError, RecipeError
from recipes.pubsub.client_state import ClientState, state_of
from recipes.pubsub.keys import Span

T = TypeVar("T")

Decode = Callable[[Sequence[kv_pb2.KeyValue], int], Sequence[T]]
"""Returns an immutable message for each record, given the length of their namespace."""

_MOD_REVISION = attrgetter("mod_revision")


@dataclass(slots=True)
class _Revision(Generic[T]):
    """The messages of one txn. Their memory is counted once, until the last reader has taken them."""

    messages: Sequence[T]
    size_bytes: int
    readers: int


class Inbox(Generic[T]):
    """What one subscriber has received and not read yet. Hot: benchmark ``fan-out``.

    Args:
        start_revision: The first revision to deliver, or 0 to start from now.

    Attributes:
        unread_bytes: The memory of the unread messages.
        loop: The loop on which it must be closed, or None once there is nothing to close.
    """

    def __init__(self, client: Client, span: Span, start_revision: int, decode: Decode[T]) -> None:
        self.unread_bytes = 0
        self.loop: asyncio.AbstractEventLoop | None = asyncio.get_running_loop()
        self._hub = client._core.watches
        self._unread: deque[_Revision[T]] = deque()
        self._started_at: int | None = None
        self._error: RecipeError | None = None
        self._is_closed = False
        self._changed = Condition("two readers share one subscriber, and each would miss messages: give each its own")
        first, end = (client.namespace + key for key in span)
        spec = WatchSpec(first, end, deletes=False, progress=True)
        self._watch = _SharedWatch(self._hub, state_of(client), spec, len(client.namespace), decode, start_revision)
        self._watch.add(self)

    async def started(self) -> int:
        """Wait until the watch is established, and return the revision after which every message is delivered."""
        while self._started_at is None:
            if self._error is not None:
                raise self._error
            if self._is_closed:
                raise ClientError(Code.CANCELLED, "the subscription was closed before it had started")
            await self._changed.wait()
        return self._started_at

    async def next(self) -> Sequence[T]:
        """Return the messages of the next revision. Raises the errors of ``Watcher.next``."""
        while not self._unread:
            if self._is_closed:
                raise StopAsyncIteration
            if self._error is not None:
                raise self._error
            self._watch.subscription.resume()
            await self._changed.wait()
        return self._pop()

    def _pop(self) -> Sequence[T]:
        revision = self._unread.popleft()
        self.unread_bytes -= revision.size_bytes
        revision.readers -= 1
        if not revision.readers:
            self._hub.unread_bytes -= revision.size_bytes
        return revision.messages

    def _deliver(self, revisions: list[_Revision[T]], size_bytes: int) -> bool:
        """Add revisions, and return whether there is room for more."""
        is_over_total = self.unread_bytes > 0 and self._hub.unread_bytes >= UNREAD_BYTES_MAX
        self._unread.extend(revisions)
        self.unread_bytes += size_bytes
        self._changed.notify_all()
        return len(self._unread) < QUEUE_EVENTS_MAX and self.unread_bytes < QUEUE_BYTES_MAX and not is_over_total

    def close(self) -> None:
        """Drop the unread messages, and end the watch unless others use it. Idempotent."""
        self._is_closed = True
        self.loop = None
        while self._unread:
            self._pop()
        self._watch.remove(self)
        self._changed.notify_all()


class _SharedWatch(WatchSink, Generic[T]):
    """One watch on the server, and the inboxes that it fills. A paused watch has a single inbox."""

    def __init__(
        self, hub: WatchHub, state: ClientState, spec: WatchSpec, cut: int, decode: Decode[T], start_revision: int
    ) -> None:
        self._hub = hub
        self._state = state
        self._cut = cut
        self._decode = decode
        self._identity = spec.key, spec.range_end, cut, decode
        self._inboxes: dict[Inbox[T], None] = {}
        self.subscription = hub.add(spec, self, start_revision)

    def add(self, inbox: Inbox[T]) -> None:
        self._inboxes[inbox] = None
        inbox._watch = self

    def remove(self, inbox: Inbox[T]) -> None:
        self._inboxes.pop(inbox, None)
        if not self._inboxes:
            self.subscription.close()

    def on_started(self, revision: int) -> None:
        for inbox in self._inboxes:
            if inbox._started_at is None:
                inbox._started_at = revision
                inbox._changed.notify_all()
        self._merge()

    def on_events(self, events: Sequence[kv_pb2.Event]) -> None:
        revisions = []
        total_bytes = 0
        for _, together in groupby([event.kv for event in events], _MOD_REVISION):
            records = list(together)
            size_bytes = sum([EVENT_BYTES + record.ByteSize() for record in records])
            revisions.append(_Revision(self._decode(records, self._cut), size_bytes, len(self._inboxes)))
            total_bytes += size_bytes
        self._hub.unread_bytes += total_bytes
        for inbox in list(self._inboxes):
            if not inbox._deliver(revisions, total_bytes):
                self._pause(inbox)
        self._merge()

    def _pause(self, inbox: Inbox[T]) -> None:
        if len(self._inboxes) > 1:
            self.remove(inbox)
            shared = self.subscription
            _SharedWatch(self._hub, self._state, shared.spec, self._cut, self._decode, shared.next_revision).add(inbox)
        inbox._watch.subscription.pause()

    @property
    def _is_running(self) -> bool:
        return not (self.subscription.closed or self.subscription.paused)

    def _merge(self) -> None:
        """Hand the inboxes over to the most advanced watch of this range, if this one has caught up with it."""
        other = self._state.most_advanced.get(self._identity)
        if other is self or not self._is_running:
            return
        revision = self.subscription.next_revision
        if other is None or not other._is_running or other.subscription.next_revision < revision:
            self._state.most_advanced[self._identity] = self
        elif other.subscription.next_revision == revision:
            for inbox in list(self._inboxes):
                self.remove(inbox)
                other.add(inbox)

    def on_failed(self, error: ClientError) -> None:
        for inbox in self._inboxes:
            inbox._error = error
            inbox._changed.notify_all()

    def on_forked(self) -> None:
        for inbox in self._inboxes:
            inbox._error = ForkedError("the subscription was opened before the fork: open a new one in this process")
            inbox._unread.clear()
            inbox.unread_bytes = 0
            inbox.loop = None
