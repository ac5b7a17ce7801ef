"""Reads the backlogs of a shard's parked keys; see :mod:`recipes.pubsub.consumer_group.shard_state.parked_key`."""

from __future__ import annotations

from functools import partial
from weakref import WeakKeyDictionary

from recipes._runtime.loggers import get_logger
from recipes.client.client import Client
from recipes.client.internals import raw_records
from recipes.client.retry import Retry
from recipes.client.txn import Get
from recipes.pubsub.consumer_group.losses.loss_report import LossReport
from recipes.pubsub.consumer_group.shard_state.backlog import Backlog
from recipes.pubsub.consumer_group.shard_state.parked_key import ParkedKey
from recipes.pubsub.key_listing import KeyListing
from recipes.pubsub.keys import Span, TopicKeys
from recipes.pubsub.subscriber import Resync, to_messages, whole_revisions

logger = get_logger(__name__)


class ParkedReader:
    """Passes the next pages of parked keys to a shard's backlog, and notices messages that retention has deleted."""

    def __init__(self, client: Client, keys: TopicKeys, losses: LossReport, backlog: Backlog, subject: str) -> None:
        self._client = client
        self._keys = keys
        self._losses = losses
        self._backlog = backlog
        self._subject = subject
        self._listings: WeakKeyDictionary[ParkedKey, KeyListing] = WeakKeyDictionary()
        self._checked: WeakKeyDictionary[ParkedKey, int] = WeakKeyDictionary()
        """The offset up to which deletions were checked for losses."""
        self._polled: Span | None = None

    def poll_for_losses(self) -> None:
        """Poll for lost messages of the parked key that is furthest behind, since a stuck key makes no reads."""
        parked = self._backlog.parked
        oldest = min(parked, key=lambda key: parked[key].position, default=None)
        span = None if oldest is None else self._keys.key_span(oldest)
        if span != self._polled:
            self.close()
        if oldest is not None and span is not None:
            self._losses.suspend(span, max(parked[oldest].position, self._checked.get(parked[oldest], 0)))
            self._polled = span

    def close(self) -> None:
        """Undo :meth:`poll_for_losses`."""
        if self._polled is not None:
            self._losses.resume(self._polled)
            self._polled = None

    async def read(self, sizes: dict[str, int]) -> None:
        """Read one page of the given size for each key, while the backlog has room. Wait during an outage."""
        for key, size in sizes.items():
            if not await Retry(logger, self._subject).call(partial(self._read_page, key, size)):
                return

    async def _read_page(self, key: str, size: int) -> bool:
        client = self._client
        keys = self._keys
        parked = self._backlog.parked[key]
        first, end = span = keys.key_span(key)
        after = parked.position
        through = parked.passed
        listing = self._listings.setdefault(parked, KeyListing(client, span))
        page = await listing.page(after, size + 1)
        reads = [Get(keys.floor), Get(keys.buckets, prefix=True, keys_only=True)]
        scan = Get(first, range_end=end, min_mod_revision=after + 1, sort_by="mod", limit=size + 1)
        found = await client.txn(then=[scan, *reads] if page is None else reads)
        if page is None:
            page = found.range(0)
            listing.note_scan(page)
        records = raw_records(page)
        if page.more:
            records = await whole_revisions(client, span, records, rounds_up=False)
            through = min(through, records[-1].mod_revision if records else after)
        gone = keys.gone(found.range(-2).first, found.range(-1))
        checked = max(after, self._checked.get(parked, 0))
        if gone > checked:
            await self._losses.check(Resync(checked, gone), span)
            self._checked[parked] = gone
        if span == self._polled:
            self.close()
        # Drop the messages that the shard has not reached. The shard delivers those itself if the key has caught up.
        records = [record for record in records if record.mod_revision <= through]
        return self._backlog.read_page(key, to_messages(records, len(client.namespace)), through)
