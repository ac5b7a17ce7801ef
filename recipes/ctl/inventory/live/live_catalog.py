"""Keeps a :class:`~recipes.ctl.inventory.catalog.Catalog` of the whole store up to date.

The keys are scanned once, without values and skipping backlogs, and then tracked with one watch. Backlogs and the
state of configurations are read again when they change. A user with restricted read access gets one scan and one
watch per permitted range.

This is not a :class:`~recipes._core.mirror.prefix_mirror.Mirror`, although both list and then watch. A mirror keeps
every key and value of one prefix, because it reports the diff after a relist. A copy of the whole store with its
backlogs would be too large, so the catalog keeps a summary and rebuilds it. It also starts over after a rejected
request, since the user's permitted ranges may have changed, whereas a mirror stops. Both leave resuming the watch to
the watch hub.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from itertools import compress

from kvserver.proto import kv_pb2, rpc_pb2
from kvserver.proto.conventions import EVERY_KEY
from recipes._runtime.denied_requests import if_permitted
from recipes._runtime.loggers import get_logger
from recipes.client.client import Client
from recipes.client.key_ranges import resolve, to_bytes, to_text
from recipes.client.retry import Retry
from recipes.client.transport.watch import WatchSink, WatchSpec
from recipes.client.types import KeyValue
from recipes.config.keys import STAGED, refusals_prefix
from recipes.config.reader import ConfigReader
from recipes.config.reporting.reports import ConfigRefusal, read_refusal
from recipes.ctl.inventory.backlogs.backlog import Backlog, pool_backlog, queue_backlog, topic_backlog, written_by
from recipes.ctl.inventory.backlogs.queues import AckDetector, has_succeeded
from recipes.ctl.inventory.catalog import READ_PARTS, Catalog, Resource
from recipes.ctl.inventory.cron.stored_schedules import schedules_backlog
from recipes.ctl.inventory.live.deleted_configurations import has_readers_and_history, is_deleted
from recipes.ctl.inventory.live.statistics import shards_of
from recipes.ctl.inventory.live.timeline import Timeline
from recipes.ctl.inventory.locks import GETS_MAX
from recipes.ctl.inventory.reading.access import read_permitted
from recipes.ctl.inventory.reading.batching import CONCURRENT_MAX, read_together
from recipes.ctl.inventory.reading.key_classifier import BULK_PARTS, KeyRole, RecipeKind, role_of
from recipes.ctl.inventory.reading.scanning import KeyRange, KeyScan, shared_bulk_prefix
from recipes.errors import ClientError, CompactedError, ConfigInvalidError

logger = get_logger(__name__)

FORGET_SECONDS = 60.0
"""The interval at which long-empty resources are dropped."""

REREAD_SECONDS = 0.5
"""The delay between rounds of reads, which batches changes."""

RECOUNT_FACTOR = 10
RECOUNT_SECONDS_MAX = 60.0
"""The longest delay before a backlog is recounted. Below it, recounting takes at most a tenth of the time."""


@dataclass(frozen=True, slots=True)
class RefusedConfiguration:
    """A configuration that instances rejected.

    Attributes:
        is_tree: Whether it has one key per field.
        refusals: The rejections of the active version or the canary version.
        canary: The canary version, or 0.
    """

    is_tree: bool
    refusals: tuple[ConfigRefusal, ...]
    canary: int


class LiveCatalog(WatchSink):
    """Tracks the recipes' keys while :meth:`run` is running.

    Args:
        client: A client without a namespace.
        prefix: Track only keys with this prefix.

    Attributes:
        catalog: The indexed keys.
        refused: The rejected configurations, by key.
        deleted: The keys of the configurations that were deleted, although processes read them.
        problem: The reason why these attributes are out of date, or "".
        tried: Set once the first listing has succeeded or failed.
    """

    def __init__(self, client: Client, *, prefix: bytes = b"") -> None:
        self._client = client
        self._prefix = prefix
        self._ranges: list[KeyRange] = []
        self._with_reports: tuple[str, ...] = ()
        """Configurations that have rejection reports. Reports outlive their version if a direct put replaces it."""
        self._in_use: tuple[str, ...] = ()
        """The configurations that have readers and a history, so that their deletion must be reported."""
        self._changed: set[str] = set()
        self._error: ClientError | None = None
        self._wake = asyncio.Event()
        self._revision = 0
        self._timeline = Timeline()
        self._acks = AckDetector()
        self.catalog = Catalog()
        self.refused: dict[str, RefusedConfiguration] = {}
        self.deleted: set[str] = set()
        self.problem = "the keys are still being listed"
        self.tried = asyncio.Event()

    async def run(self) -> None:
        """List and watch until cancelled. List again after a compaction, a rejected request or a restore."""
        retry = Retry(logger, "the catalog of recipes")
        while True:
            try:
                await self._follow()
            except ClientError as error:
                self._error = error
                self.problem = error.message
                if not isinstance(error, CompactedError):
                    self.tried.set()
                await retry.backoff(error)

    def check(self) -> None:
        """Raise the error that ended the last listing or watch, unless a new one is running."""
        if self._error is not None:
            raise self._error.with_traceback(None)

    async def check_access(self) -> None:
        """Check that all tracked ranges are still readable. A watch continues after its permission is revoked.

        Raises:
            ClientError: Permission is denied, or the cluster is unreachable.
        """
        await _check_access(self._client, self._ranges)

    def covers(self, prefix: str) -> bool:
        """Return whether the user may read all keys that have both this prefix and the catalog's."""
        first, last = resolve(b"", max(to_bytes(prefix), self._prefix, key=len), prefix=True)
        ends = [end for key, end in self._ranges if key <= first]
        return EVERY_KEY in ends or (last != EVERY_KEY and any(last <= end for end in ends))

    async def load(self) -> None:
        """Fill the catalog once, without a watch.

        Raises:
            ClientError: Permission is denied, or the cluster is unreachable.
        """
        try:
            while self.problem:
                # After a compaction, scan again at a newer revision.
                with suppress(CompactedError):
                    await self._read_all()
                    self.problem = ""
        finally:
            self.tried.set()

    async def _read_all(self) -> list[int]:
        """List and count; return the revision at which each range was listed."""
        self._ranges = await self._readable_ranges()
        revisions = await self._list()
        self._changed = {*self.refused, *self.deleted, *(one.name for one in self._configurations())}
        await self._read_configurations()
        await self._count(self.catalog.stale(time.time()))
        await asyncio.gather(*map(self._read_history, self.catalog.all(RecipeKind.QUEUE)))
        return revisions

    async def _follow(self) -> None:
        revisions = await self._read_all()
        self._error = None
        with ExitStack() as stack:
            watches = self._client._core.watches
            for span, revision in zip(self._ranges, revisions, strict=True):
                watches.saw_listing(revision, None)
                stack.callback(watches.add(WatchSpec(*span, progress=True), self, start_revision=revision + 1).close)
            self.problem = ""
            self.tried.set()
            while True:
                with suppress(TimeoutError):
                    async with asyncio.timeout(self._idle_seconds()):
                        await self._wake.wait()
                self._wake.clear()
                await self._catch_up()
                await asyncio.sleep(REREAD_SECONDS)

    async def _list(self) -> list[int]:
        """Fill the catalog; return the revision at which each range was listed."""
        listings = [await _list_recipe_keys(self._client, span) for span in self._ranges]
        keys = [kv for found, _ in listings for kv in found]
        written = await written_by(self._client, sorted({kv.create_revision for kv in keys}))
        self.catalog.replace(keys, time.time(), written)
        self._revision = max(revision for _, revision in listings)
        self._timeline.saw(self._revision, time.time())
        return [revision for _, revision in listings]

    async def _catch_up(self) -> None:
        """Do the reads that watch events have made necessary."""
        self.check()
        self._timeline.saw(self._revision, time.time())
        await self._read_configurations()
        await self._count([one for one in self.catalog.stale(time.time()) if one.recount_at <= time.monotonic()])
        self.catalog.forget(time.time())

    def _idle_seconds(self) -> float:
        """Return the time until the next scheduled work."""
        now = time.time()
        soon = self.catalog.stale(now + FORGET_SECONDS)
        return min((0.0 if one.is_stale else one.backlog.valid_until - now for one in soon), default=FORGET_SECONDS)

    async def _count(self, resources: Sequence[Resource]) -> None:
        for start in range(0, len(resources), CONCURRENT_MAX):
            some = resources[start : start + CONCURRENT_MAX]
            backlogs = await read_together(self._client, some, lambda root, one: self._count_one(root, one, resources))
            written = await self._written(sorted({one for backlog in backlogs for one in backlog.revisions}))
            for resource, backlog in zip(some, backlogs, strict=True):
                backlog.written = {revision: written[revision] for revision in backlog.revisions}
                self.catalog.counted(resource, backlog, time.time())

    async def _count_one(self, root: Client, resource: Resource, stale: Sequence[Resource]) -> Backlog:
        began = time.monotonic()
        client = root.namespaced(resource.namespace)
        if resource.kind is RecipeKind.TOPIC:
            read = topic_backlog(client, resource.name, shards_of(self.catalog, resource))
        elif resource.kind is RecipeKind.SCHEDULES:
            read = schedules_backlog(client, resource.name)
        else:
            read = (queue_backlog if resource.kind is RecipeKind.QUEUE else pool_backlog)(client, resource.name)
        if resource.backlog.is_empty:
            # Reset the backlog to unknown, so that it does not look empty while it is being counted.
            resource.backlog = Backlog()
        # Clear the flag before the read, so that a change during the read sets it again.
        resource.is_stale = False
        backlog = await if_permitted(read, Backlog())
        took = time.monotonic() - began
        resource.recount_at = time.monotonic() + min(RECOUNT_SECONDS_MAX, took * len(stale) * RECOUNT_FACTOR)
        return backlog

    async def _read_history(self, queue: Resource) -> None:
        """Find out whether a job has succeeded between a queue's recent failures and the start of the watch."""
        since = queue.backlog.retries.since
        client = self._client.namespaced(queue.namespace)
        if since and await if_permitted(has_succeeded(client, queue.name, since), False):
            queue.succeeded_revision = max(queue.succeeded_revision, since + 1)

    async def _written(self, revisions: Sequence[int]) -> dict[int, float]:
        """Return when revisions were written: as observed here, or for earlier ones as the servers report."""
        spans = {revision: self._timeline.when(revision) for revision in revisions}
        earlier = [revision for revision, span in spans.items() if span is not None and span.after is None]
        observed = {revision: time.time() if span is None else span.before for revision, span in spans.items()}
        return observed | await written_by(self._client, earlier)

    async def _readable_ranges(self) -> list[KeyRange]:
        async def check(span: KeyRange) -> list[KeyRange]:
            await _check_access(self._client, [span])
            return [span]

        return await read_permitted(self._client, self._prefix, check)

    def _configurations(self) -> list[Resource]:
        return self.catalog.all(RecipeKind.CONFIGURATION)

    async def _read_configurations(self) -> None:
        self._with_reports = tuple(one.name for one in self._configurations() if one.parts["refused"])
        self._in_use = tuple(one.name for one in self._configurations() if has_readers_and_history(one))
        changed = self._changed
        # Start a new set, so that events that arrive during the reads are handled in the next round.
        self._changed = set()
        for key in changed:
            if key in self._with_reports and (found := await _refused(self._client, key)):
                self.refused[key] = found
            else:
                self.refused.pop(key, None)
        in_use = sorted(changed.intersection(self._in_use))
        deleted = compress(in_use, await read_together(self._client, in_use, is_deleted))
        self.deleted = (self.deleted - changed).union(deleted)

    # The methods below implement WatchSink.

    def on_events(self, events: Sequence[kv_pb2.Event]) -> None:
        now = time.time()
        documents = self._with_reports + self._in_use
        for event in events:
            kv = event.kv
            key = to_text(kv.key)
            role = role_of(key)
            if role is None:
                if key.startswith(documents):
                    self._changed.update(name for name in documents if f"{key}/".startswith(f"{name}/"))
                continue
            if role.kind is RecipeKind.ONCE:
                continue
            self._revision = max(self._revision, kv.mod_revision)
            self._wake.set()
            is_deletion = event.type == kv_pb2.Event.DELETE
            is_ack = self._acks.completes_ack(key, kv.mod_revision, is_deletion=is_deletion)
            if is_deletion:
                self.catalog.delete(role, now, kv.mod_revision if is_ack else 0)
            else:
                self.catalog.put(role, kv, now)
            if role.kind is RecipeKind.CONFIGURATION:
                self._changed.add(role.name)
        if self._changed:
            self._wake.set()

    def on_started(self, revision: int) -> None:
        self.on_resumed()

    def on_interrupted(self) -> None:
        self.problem = "the cluster is unreachable"

    def on_resumed(self) -> None:
        if self._error is None:
            self.problem = ""

    def on_failed(self, error: ClientError) -> None:
        self._error = error
        self.problem = error.message
        self._wake.set()


async def _list_recipe_keys(client: Client, span: KeyRange) -> tuple[list[kv_pb2.KeyValue], int]:
    """Return the recipe keys in a range, with one key per backlog, and the revision of the scan.

    Values are only read where the catalog needs them.
    """
    found: dict[KeyRole, kv_pb2.KeyValue] = {}
    records: dict[bytes, KeyRole] = {}
    scan = KeyScan(client, span)
    async for batch in scan.batches():
        skipped = shared_bulk_prefix(batch)
        for kv in batch[-1:] if skipped else batch:
            role = role_of(to_text(kv.key))
            if role is None or role.kind is RecipeKind.ONCE:
                continue
            if role.part in READ_PARTS:
                records[kv.key] = role
            elif (role := role._replace(rest="") if role.part in BULK_PARTS else role) not in found:
                # Copy it: a reference to a submessage would keep the whole batch in memory.
                found[role] = kv_pb2.KeyValue(key=kv.key, create_revision=kv.create_revision)
        if skipped:
            scan.skip(skipped)
    for reads in _batches([(key, b"") for key in records], scan.revision):
        answer = await client.rpc.kv.txn(rpc_pb2.TxnRequest(success=reads), read_only=True)
        found.update((records[kv.key], kv) for one in answer.responses for kv in one.response_range.kvs)
    return list(found.values()), scan.revision


def _batches(spans: Sequence[KeyRange], revision: int = 0) -> Iterable[list[rpc_pb2.RequestOp]]:
    """Yield reads of the ranges in batches that fit in a txn."""
    for start in range(0, len(spans), GETS_MAX):
        yield [
            rpc_pb2.RequestOp(request_range=rpc_pb2.RangeRequest(key=key, range_end=end, revision=revision))
            for key, end in spans[start : start + GETS_MAX]
        ]


async def _check_access(client: Client, spans: Sequence[KeyRange]) -> None:
    """Raise if any range is not readable. Nothing is read: servers also authorize the txn branch that is not taken."""
    for reads in _batches(spans):
        await client.rpc.kv.txn(rpc_pb2.TxnRequest(failure=reads), read_only=True)


async def _refused(client: Client, key: str) -> RefusedConfiguration | None:
    """Return the rejections of a configuration's current versions, or None if there are none or access is denied."""
    document = await _newest_revision(client, key)
    staged = await _newest_revision(client, key + STAGED)
    fields = 0 if document else await _newest_revision(client, f"{key}/", prefix=True)
    told = [read_refusal(key, item) for item in await _read(client, refusals_prefix(key), prefix=True)]
    current = tuple(one for one in told if one is not None and one.version in (document or fields, staged))
    if not current:
        return None
    # If the keys are not a valid configuration, another program wrote them. Ignore the error then, and show the
    # rejections as they are stored.
    with suppress(ConfigInvalidError, ValueError):
        # Read the rejections through ConfigReader, which removes any secrets that their reasons quote.
        current = tuple(await if_permitted(ConfigReader(client, key, tree=bool(fields)).refusals(), current))
    return RefusedConfiguration(bool(fields), current, staged) if current else None


async def _newest_revision(client: Client, key: str, *, prefix: bool = False) -> int:
    found = await _read(client, key, prefix=prefix, keys_only=True)
    return max((item.mod_revision for item in found), default=0)


async def _read(client: Client, key: str, *, prefix: bool, keys_only: bool = False) -> list[KeyValue]:
    return list(await if_permitted(client.range(key, prefix=prefix, keys_only=keys_only), None) or ())
