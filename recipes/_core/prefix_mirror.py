"""A prefix mirrored in memory: listed at a revision r, and followed by a watch from r + 1 on.

``state`` holds the keys below the prefix as of ``revision``. Each change is told once and in order, whether it came as
an event or as the difference between two listings. The mirror stays readable while the servers are away, and
``stale_seconds`` says for how long it has been out of touch.

The mirror lists anew, and tells the differences, when events it needs were compacted, when the servers have another
store than before, a moment after each outage, and in a forked child. When no server can be reached at the start, it can
begin with an earlier state out of a file (:mod:`recipes._core.file_cache`).

What must not live here: what the values mean.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

from kvserver.proto import kv_pb2
from kvserver.proto.conventions import prefix_end
from recipes._core.file_cache import Snapshot, State
from recipes.client.client import Client
from recipes.client.forking import keep, notice_fork, tell_after_fork
from recipes.client.key_ranges import to_text
from recipes.client.lease_clock import now
from recipes.client.pagination import list_range
from recipes.client.retry import Retry, is_transient
from recipes.client.watch import Subscription, WatchSink, WatchSpec
from recipes.errors import ClientError, CompactedError, StoreReplacedError, UnavailableError

logger = logging.getLogger("recipes._parts.mirror")

CACHED_START_SECONDS = 2.0
"""How long the first listing may take when there is an earlier state to begin with."""

RECHECK_SECONDS_MAX = 5.0
"""After an outage each mirror lists once more at a random moment within this time, so that not all do so at once."""

RELIST_SECONDS_MAX = 1.0
"""When the servers have another store, each mirror lists at a random moment within this time, for the same reason."""

PROMPT_SECONDS = 0.5
"""A watch that takes longer to begin after the listing has met an outage."""


@dataclass(frozen=True, slots=True)
class Change:
    """One change of a mirrored key.

    Attributes:
        key: The absolute key.
        old: What it was, None if it did not exist.
        new: What it is, None if it was deleted.
        revision: The revision of the change; for the differences of a listing that of the listing, since they are to
            be seen together.
    """

    key: bytes
    old: kv_pb2.KeyValue | None
    new: kv_pb2.KeyValue | None
    revision: int


class Mirror(WatchSink):
    """The keys below a prefix, or a single key, in memory.

    Args:
        client: The client.
        key: The prefix, or the key.
        on_change: Called on the loop with the changes of whole revisions; first with everything that is there, also
            when that is nothing. Must not block.
        on_failed: Called when the mirror ends because the servers refuse it.
        single: Mirror one key, not a prefix.
        resumes: Follow again in a forked child. False where only the parent is to follow.
    """

    def __init__(
        self,
        client: Client,
        key: bytes,
        *,
        on_change: Callable[[list[Change]], None],
        on_failed: Callable[[ClientError], None] | None = None,
        single: bool = False,
        resumes: bool = True,
    ) -> None:
        self._client = client
        self._key = client.namespace + key
        self._end = b"" if single else prefix_end(self._key)
        self._on_change = on_change
        self._on_failed = on_failed
        self._subscription: Subscription | None = None
        self._relisting: asyncio.Task[None] | None = None
        self._rechecking: asyncio.Task[None] | None = None
        self._closed = False
        self._stale_since: float | None = None
        self._listed_at = 0.0
        self._begun = False
        self._untold: Iterable[bytes] = ()
        self.state: State = {}
        self.revision = 0
        self.relists = 0
        self._resumes = resumes
        tell_after_fork(self)

    def after_fork(self) -> None:
        """Follow again in a forked child: the watch is the parent's."""
        keep((self._subscription, self._relisting, self._rechecking))
        self._subscription = self._relisting = self._rechecking = None
        if self._begun and not self._closed:
            self.on_interrupted()
            self._untold = frozenset(self._untold)
            if self._resumes:
                self._client._core.resume_in_child(self._resume)

    def _resume(self) -> None:
        if not self._closed and self._relisting is None:
            self.relist()

    def wake(self) -> None:
        """Follow again if this is a forked child where that has not begun; for whoever reads the mirror."""
        notice_fork()
        if self._stale_since is not None:
            self._client._core.wake()

    @property
    def stale_seconds(self) -> float:
        """For how long the mirror has been out of touch with the servers; 0 while it is in touch."""
        if self._stale_since is None:
            return 0.0
        self.wake()
        return now() - self._stale_since

    def check_begun(self) -> None:
        """Refuse to be read before the first listing: nothing is known, which is not the same as nothing being there.

        Raises:
            RuntimeError: the mirror has not begun.
        """
        if not self._begun:
            what = to_text(self._key)
            raise RuntimeError(f"the view of {what!r} is not open: enter it as a context manager, or call open() first")
        self.wake()

    async def start(self, cached: Snapshot | None = None, *, wait: bool = True) -> None:
        """List and begin to follow.

        Args:
            cached: What to begin with if no server can be reached; then the listing is tried on in the background.
            wait: False to begin with ``cached`` at once, when it is known that no server can be reached.

        Raises:
            ClientError: the first listing failed.
        """
        try:
            async with asyncio.timeout(None if cached is None else CACHED_START_SECONDS if wait else 0):
                state, revision = await self._list()
        except (UnavailableError, TimeoutError) as error:
            if cached is None:
                raise
            if wait:
                what = f"a state {cached.age_seconds:.0f} s old" if cached.state else "nothing"
                logger.warning("mirror of %r: %s; beginning with %s", self._key, str(error) or "no answer", what)
            self._begun = True
            self._stale_since = now() - cached.age_seconds
            # The revision stays 0: nothing says that the servers that come back are at least as far.
            self.state = dict(cached.state)
            self.relist()
            self._on_change([Change(key, None, kv, 0) for key, kv in cached.state.items()])
        else:
            self._begun = True
            self.take_listing(state, revision, first=True)

    async def close(self) -> None:
        """Stop following; the state stays as it is."""
        self._closed = True
        if self._subscription is not None:
            self._subscription.close()
        tasks = {task for task in (self._relisting, self._rechecking) if task is not None}
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)

    async def resync(self) -> None:
        """List anew and tell the differences, as after a compaction; for those who trust nothing."""
        await self._list_and_take()

    def relist(self, delay: float = 0.0) -> None:
        """List anew in the background after so many seconds, until servers answer; for a mirror that has no watch."""
        self._relisting = asyncio.get_running_loop().create_task(self._relist(delay))

    def cancel_recheck(self) -> None:
        """Give up the listing that is due after an outage. The next resumption of the watch asks for another."""
        if self._rechecking is not None:
            self._rechecking.cancel()
            self._rechecking = None

    async def _list_and_take(self) -> bool:
        """List anew, take the listing, and return True, unless newer events came meanwhile.

        Listings are linearizable. One that is older than what was known when it began comes from another store.
        """
        known = self.revision
        state, revision = await self._list()
        if self._closed or known <= revision < self.revision:
            return False
        if revision < known:
            logger.warning("mirror of %r: the store began anew at revision %d, after %d", self._key, revision, known)
        self.take_listing(state, revision)
        return True

    async def _list(self) -> tuple[State, int]:
        """Read everything as of one revision."""
        return await list_range(self._client.rpc, self._key, self._end)

    def take_listing(self, state: State, revision: int, *, first: bool = False) -> None:
        """Replace the state by a listing, tell the differences, follow from there. Subclasses may extend it."""
        old = self.state
        changes = [Change(key, old[key], None, revision) for key in old if key not in state]
        for key, new in state.items():
            before = old.get(key)
            if before != new:  # the whole record: the revision alone says nothing if the store is another one
                changes.append(Change(key, before, new, revision))
        changes += self._interrupted(changes, state, revision)
        self._untold = [change.key for change in changes]
        self.state, self.revision = state, revision
        self._listed_at = now()
        if self._subscription is not None:
            self._subscription.close()
        watches = self._client._core.watches
        watches.saw_listing(revision, max(state.values(), key=_written, default=None))
        spec = WatchSpec(self._key, self._end, progress=True)
        self._subscription = watches.add(spec, self, start_revision=revision + 1)
        self._stale_since = None
        if changes or first:
            self._on_change(changes)
        self._untold = ()

    def _interrupted(self, changes: list[Change], state: State, revision: int) -> list[Change]:
        """Return again what was being told when this process was forked: who was told may have half of it."""
        told = {change.key for change in changes}
        return [Change(key, None, state.get(key), revision) for key in self._untold if key not in told]

    # the watch's sink

    def on_started(self, revision: int) -> None:
        self._stale_since = None
        if now() - self._listed_at > PROMPT_SECONDS:
            self._recheck_soon()

    def on_resumed(self) -> None:
        self._stale_since = None
        self._recheck_soon()

    def _recheck_soon(self) -> None:
        if self._rechecking is None and not self._closed:
            self._rechecking = asyncio.get_running_loop().create_task(self._recheck())

    async def _recheck(self) -> None:
        """List once more after an outage.

        A watch that resumes exactly at the compacted revision misses the deletions of that revision on etcd before
        3.4.34 and 3.5.16 (etcd #18089), and nothing would ever tell them again.
        """
        try:
            await asyncio.sleep(random.random() * RECHECK_SECONDS_MAX)
            await self.resync()
        except ClientError as error:
            logger.info("mirror of %r: %s", self._key, error)  # out of touch again: the next resumption checks
        finally:
            self._rechecking = None

    def on_interrupted(self) -> None:
        if self._stale_since is None:
            self._stale_since = now()

    def on_events(self, events: Sequence[kv_pb2.Event]) -> None:
        changes = []
        self._untold = map(_key_of, events)
        state = self.state
        for event in events:
            kv = event.kv
            if event.type == kv_pb2.Event.DELETE:
                old = state.pop(kv.key, None)
                changes.append(Change(kv.key, old, None, kv.mod_revision))
            else:
                old = state.get(kv.key)
                state[kv.key] = kv
                changes.append(Change(kv.key, old, kv, kv.mod_revision))
        self.revision = events[-1].kv.mod_revision
        self._on_change(changes)
        self._untold = ()

    def on_failed(self, error: ClientError) -> None:
        if self._closed:
            return
        self.on_interrupted()
        if isinstance(error, CompactedError):
            logger.info("mirror of %r: %s; listing anew", self._key, error)
            delay = random.random() * RELIST_SECONDS_MAX if isinstance(error, StoreReplacedError) else 0.0
            self.relist(delay)
            return
        self._end_with(error)

    def _end_with(self, error: ClientError) -> None:
        if self._on_failed is not None:
            self._on_failed(error)
        else:
            logger.log(self.end_level, "mirror of %r ended: %s", self._key, error)

    @property
    def end_level(self) -> int:
        """The level at which to log that the mirror ended: whoever closes the client means it."""
        return logging.DEBUG if self._client._core.watches.closed else logging.ERROR

    async def _relist(self, delay: float) -> None:
        await asyncio.sleep(delay)
        retry = Retry(logger, f"mirror of {self._key!r}")
        while not self._closed:
            try:
                if await self._list_and_take():
                    self.relists += 1
                    return
            except ClientError as error:
                if not is_transient(error):
                    self._end_with(error)
                    return
                await retry.backoff(error)
            else:
                await retry.backoff()


def _key_of(event: kv_pb2.Event) -> bytes:
    return event.kv.key


def _written(kv: kv_pb2.KeyValue) -> int:
    return kv.mod_revision
