"""What a queue keeps in the store: the keys of its items, their order, and what there is to watch.

Keys, below ``queues/<name>/``:

- ``ready/<priority>/<revision>/<id>``: an item, its value as it was put; the revision is one that the producer had just
  read, so whoever puts after another has finished stands behind it, and no clock is involved;
- ``delayed/<due>/<priority>/<id>``: an item that is not to be handed out before ``due``, in ms since 1970 by the
  servers' time;
- ``claims/<id>``: who is working on the item, leased: when the consumer dies, the item is free again;
- ``tries/<id>``: how often the item was handed out, what went wrong last, and whether that attempt is unsettled;
- ``dead/<priority>/<id>``: an item that was tried often enough;
- ``waiting/..``: the consumers that found nothing or too many rivals, in line
  (:mod:`recipes.jobs.queue.idle_consumers`);
- ``skip``: where the claimed items end, leased, only when they are many (:mod:`recipes.jobs.queue.scan`);
- ``admitted/..``: two counters of producers with ``max_items`` (:mod:`recipes.jobs.queue.capacity`);
- ``voided/<lease>``: leased, of a consumer that lost the answer to a claim (:mod:`recipes.jobs.queue.claims`);
- ``voided/puts``: the fence, written by a producer that lost the response to a put
  (:mod:`recipes.jobs.queue.producer`).

An item stays in its place while it is worked on. So nothing has to move it back when a consumer dies, and nothing has
to run in the background: consumers look for items that are due and free. Of those the smallest priority number goes
first, then what was delayed and has been due the longest, then what was put first.
"""

from __future__ import annotations

import asyncio
import json
import logging
import re
import secrets
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from kvserver.proto import kv_pb2
from recipes._core.expiry import Expiry
from recipes.client.client import Client
from recipes.client.key_ranges import to_bytes
from recipes.client.lease_clock import SessionState
from recipes.client.server_clock import servers_now
from recipes.client.txn import Compare, CreateRevision
from recipes.client.types import KeyValue
from recipes.client.watch import Subscription, WatchSink, WatchSpec
from recipes.errors import ClientError, CompactedError
from recipes.jobs.queue.keys import (
    BOOKMARK,
    CLAIMS,
    DEAD,
    DELAYED,
    IDLE_CONSUMERS,
    READY,
    TRIES,
    VOIDED,
    queue_base,
    segment_end,
)

logger = logging.getLogger("recipes.queue.store")

_READY, _DELAYED, _CLAIMS = (segment[:-1].encode() for segment in (READY, DELAYED, CLAIMS))

ID_BYTES = 8
"""Random bytes in an item's id."""

ERROR_CHARS_MAX = 1000
"""What is kept of the text of an error."""


@dataclass(frozen=True, slots=True)
class Origin:
    """Where an item was put first. The id that the library gives an item says so, which makes its key known to whoever
    puts it again.

    Attributes:
        priority: The item's priority.
        revision: A revision of the store from just before.
        due_ms: When the item was to be handed out, 0 for at once.
    """

    priority: int
    revision: int
    due_ms: int = 0

    def new_id(self) -> str:
        """Return an id that no other item has.

        >>> Origin.of(Origin(100, 77).new_id())
        Origin(priority=100, revision=77, due_ms=0)
        """
        return f"{self.priority}-{self.revision:x}-{self.due_ms:x}-{secrets.token_hex(ID_BYTES)}"

    @classmethod
    def of(cls, item_id: str) -> Origin | None:
        """Return what an id says, None when it is one of the caller's own making."""
        parts = _ID.fullmatch(item_id)
        return None if parts is None else cls(int(parts[1]), int(parts[2], 16), int(parts[3], 16))


_ID = re.compile(rf"(\d{{1,3}})-([0-9a-f]{{1,16}})-([0-9a-f]{{1,12}})-[0-9a-f]{{{2 * ID_BYTES}}}")


class ItemPosition(NamedTuple):
    """Where an item stands; places compare in the order in which items are handed out.

    Attributes:
        priority: The item's priority.
        undelayed: Whether it was put without a delay; those that were delayed and are due go first.
        position: When it became due, or the revision at which it was put.
        id: The item's id.
        key: Its key, relative to the client's namespace.
        create_revision: That of its key.
    """

    priority: int
    undelayed: bool
    position: int
    id: str
    key: str
    create_revision: int


@dataclass(frozen=True, slots=True)
class Tries:
    """How often an item was handed out.

    Attributes:
        count: How often.
        error: What went wrong last.
        mod_revision: That of the record, 0 when there is none.
        running: Whether the last attempt was never settled. Without a claim this means that its consumer died.
        dead_at: When the item became a dead letter, in Unix seconds on its consumer's clock; 0 if that is unknown.
    """

    count: int = 0
    error: str = ""
    mod_revision: int = 0
    running: bool = False
    dead_at: int = 0

    def encode(self) -> str:
        """Return the record."""
        record = {"tries": self.count, "error": self.error[:ERROR_CHARS_MAX]}
        if self.dead_at:
            record["dead_at"] = self.dead_at
        return json.dumps({**record, "running": True} if self.running else record)

    @classmethod
    def decode(cls, item: KeyValue | None) -> Tries:
        """Read the record; one that cannot be read counts as none, since the item matters more."""
        if item is None:
            return cls()
        try:
            record = json.loads(item.value)
            count, error_text = int(record["tries"]), str(record["error"])
            return cls(count, error_text, item.mod_revision, "running" in record, int(record.get("dead_at", 0)))
        except (ValueError, KeyError, TypeError, OverflowError) as error:
            logger.warning("%s is not readable, counting from 0: %r", item.key, error)
            return cls(mod_revision=item.mod_revision)


class QueueStore:
    """The keys of one queue, for its producers and its consumers.

    Args:
        client: The client.
        name: The queue's name.
        max_tries: How often an item is handed out before it becomes a dead letter.
        retry_delay: Seconds before an item is tried again after its first failure.
        keep: Seconds that dead letters are kept; for ever when None.

    Attributes:
        base: What all keys of the queue begin with.
        kept: Writes what lasts as long as the queue keeps what is over.
        bookmark_key: Where consumers share how far items are claimed.
        fence_key: Written to void the puts that are in flight.
        in_use: The prefixes that have keys only while consumers are running.
    """

    def __init__(self, client: Client, name: str, *, max_tries: int, retry_delay: float, keep: float | None) -> None:
        self.client = client
        self.name = name
        self.max_tries = max_tries
        self.retry_delay = retry_delay
        self.base = queue_base(name)
        self.kept = Expiry(client, keep)
        self.bookmark_key = self.base + BOOKMARK
        self.fence_key = f"{self.base}{VOIDED}puts"
        self.in_use = (self.base + CLAIMS, self.base + IDLE_CONSUMERS)

    # keys

    def origin_key(self, origin: Origin, item_id: str) -> str:
        """Return the key under which an item is put first."""
        if origin.due_ms:
            return self.delayed_key(origin.due_ms, origin.priority, item_id)
        return self.ready_key(origin.priority, origin.revision, item_id)

    def ready_key(self, priority: int, revision: int, item_id: str) -> str:
        """Return the key of an item that may be handed out at once."""
        return f"{self.base}{READY}{priority:03d}/{revision:016d}/{item_id}"

    def delayed_key(self, due_ms: int, priority: int, item_id: str) -> str:
        """Return the key of an item that has to wait."""
        return f"{self.base}{DELAYED}{due_ms:014d}/{priority:03d}/{item_id}"

    def dead_key(self, priority: int, item_id: str) -> str:
        """Return the key of a dead letter."""
        return f"{self.base}{DEAD}{priority:03d}/{item_id}"

    def claim_key(self, item_id: str) -> str:
        """Return the key that says who works on an item."""
        return f"{self.base}{CLAIMS}{item_id}"

    def tries_key(self, item_id: str) -> str:
        """Return the key that counts an item's tries."""
        return f"{self.base}{TRIES}{item_id}"

    async def due_ms(self, delay: float) -> int:
        """Return when a delay that begins now is over, by the servers' time."""
        return int((await servers_now(self.client) + delay) * 1000)

    def voided_key(self, lease_id: int) -> str:
        """Return the key by which a consumer voids its claims that are still on their way."""
        return f"{self.base}{VOIDED}{lease_id:x}"

    def lane(self, key: str) -> str:
        """Return the prefix that an item's key shares with those of its priority, or with all delayed ones."""
        cut = len(self.base)
        return key[: cut + len(f"{READY}000/" if key.startswith(READY, cut) else DELAYED)]

    def place(self, key: str, create_revision: int) -> ItemPosition | None:
        """Return where the item with a key stands; None if it is no key of an item."""
        try:
            kind, first, second, item_id = key[len(self.base) :].split("/")
            if not item_id:
                return None
            if kind == READY[:-1]:
                return ItemPosition(int(first), True, int(second), item_id, key, create_revision)
            return ItemPosition(int(second), False, int(first), item_id, key, create_revision)
        except ValueError:
            if not key.endswith("/"):  # else somebody asks for the item's history: recipes.jobs.queue.key_history
                logger.warning("queue %r: %r is no key of an item; left out", self.name, key)
            return None

    def is_free(self, place: ItemPosition) -> list[Compare]:
        """Return the conditions that an item is still there, and that nobody works on it."""
        return [CreateRevision(place.key) == place.create_revision, CreateRevision(self.claim_key(place.id)) == 0]


class Arrivals(WatchSink):
    """Watches a queue for reasons to look at it: new items, claims that ended without their item.

    Events come in whole revisions, so a claim that ended together with its item, which is an acknowledgement, is told
    from one that ended alone, which leaves the item free.

    Attributes:
        changed: Set when there is a reason.
        error: Why the watch ended, if the servers refused it.
    """

    def __init__(self, client: Client, base: str) -> None:
        self._client = client
        self._start = client.namespace + to_bytes(base + CLAIMS)
        self._end = client.namespace + to_bytes(
            segment_end(base + READY)
        )  # "0" comes after "/": the parts up to ready/
        self._cut = len(client.namespace) + len(base)
        self._subscription: Subscription | None = None
        self.changed = asyncio.Event()
        self.error: ClientError | None = None

    def follow(self, revision: int) -> None:
        """Watch from a revision on, unless the queue is watched already."""
        if self._subscription is None or self._subscription.closed:
            spec = WatchSpec(self._start, self._end, progress=True)
            self._subscription = self._client._core.watches.add(spec, self, start_revision=revision)

    def close(self) -> None:
        """Stop watching."""
        if self._subscription is not None:
            self._subscription.close()

    def session_changed(self, state: SessionState) -> None:
        """The end of the consumer's session is a reason too."""
        if state is SessionState.LOST:
            self.changed.set()

    def on_resumed(self) -> None:
        self.changed.set()  # servers may forget deletions that were compacted meanwhile (etcd #18089)

    def on_events(self, events: Sequence[kv_pb2.Event]) -> None:
        unclaimed: set[bytes] = set()
        deleted: set[bytes] = set()
        for event in events:
            kind, _, rest = event.kv.key[self._cut :].partition(b"/")
            item_id = rest.rpartition(b"/")[2]
            if event.type == kv_pb2.Event.DELETE:
                (unclaimed if kind == _CLAIMS else deleted).add(item_id)
            elif kind in (_READY, _DELAYED):
                self.changed.set()
        if unclaimed - deleted:
            self.changed.set()

    def on_failed(self, error: ClientError) -> None:
        if not isinstance(error, CompactedError):
            self.error = error
        self.changed.set()
