"""Those who watch: each follows a range through broken connections, slow times and compactions, and forgets nothing.

A watcher asks for what follows the last revision it knows of, at whatever member it finds. When that was compacted
away it does what clients do: reads the range, and watches from the revision of the answer on.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING

from kvserver.mvcc import WatchStream
from kvserver.proto.rpc_pb2 import WatchResponse
from tests.campaigns.faults.checker import Call, Event, Get, HistoryError, Request, check_watch
from tests.campaigns.faults.translation import event, key_value
from tests.campaigns.sim.clients import ALL, History
from tests.campaigns.sim.world import World

if TYPE_CHECKING:
    from tests.campaigns.sim.host import Host, Process

RANGES = [(b"\0", b"\0"), (b"key/2", b"key/5"), (b"key/1", b""), (b"key/", b"key0")]
QUEUE_MAX = 5
"""Deliveries under way to a client beyond which it counts as slow."""


class _Connection:
    """One watch stream of a client at one member: the sink of its events."""

    def __init__(self, watcher: Watcher, process: Process) -> None:
        self._watcher = watcher
        self._process = process
        self._world = watcher.world
        self._arrival = 0.0
        self._queued = 0
        self._held = False
        self.open = True
        self._stream: WatchStream = process.service.watch_stream(self)
        self._forget = process.at_end(self.broken)
        key, end = watcher.range
        self._stream.watch(key, end, watcher.seen + 1, prev_kv=watcher.previous, progress_notify=True)
        self._world.after(self._world.rng.uniform(0.1, 5), self._ask_progress)

    def deliver(self, watch_ids: Sequence[int], revision: int, events: list[bytes]) -> bool:
        """Take events, unless the client is slow."""
        if self._queued >= QUEUE_MAX:
            self._held = True
            self._world.note("watcher held", self._watcher.name)
            return False
        self._queued += 1
        self._post(partial(self._events, revision, b"".join(events)))
        return True

    def cancelled(self, watch_id: int, compact_revision: int, reason: str) -> None:
        """Learn that what it needs next is gone."""
        self._post(partial(self._compacted, compact_revision))

    def progress(self, watch_id: int, revision: int) -> None:
        """Learn that it has all up to a revision."""
        self._post(partial(self._watcher.bookmark, revision))

    def _ask_progress(self) -> None:
        if self.open:
            self._process.run(self._stream.request_progress)

    def _post(self, arrive: partial[None]) -> None:
        """Carry an answer to the client, in order."""
        delay = self._world.between(0.0002, self._watcher.slowness)
        self._arrival = max(self._arrival, self._world.now + delay)
        self._world.at(self._arrival, lambda: arrive() if self.open else None)

    def _events(self, revision: int, events: bytes) -> None:
        self._queued -= 1
        if self._held:
            self._held = False
            self._process.run(self._stream.resume)
        self._watcher.take(revision, events)

    def _compacted(self, compact_revision: int) -> None:
        self.close()
        self._watcher.compacted(compact_revision)

    def close(self) -> None:
        """Hang up."""
        self.open = False
        self._forget()
        self._process.run(self._stream.close)

    def broken(self) -> None:
        """Learn that the member is gone."""
        if self.open:
            self.open = False
            self._watcher.connect_later()


class Watcher:
    """One watcher, through all its connections."""

    def __init__(self, name: str, history: History) -> None:
        self.name = name
        self.world: World = history.world
        self._history = history
        rng = self.world.rng
        self.range = rng.choice(RANGES)
        self.previous = rng.random() < 0.5
        self.slowness = rng.choice((0.005, 0.05, 1.0))
        self.seen = 0
        self.responses: list[tuple[int, Sequence[Event]]] = []
        self.skipped: list[tuple[int, int]] = []
        self.replaced: list[tuple[bytes, int, object]] = []
        self.connect_later()

    def connect_later(self) -> None:
        """Find another member soon."""
        self.world.after(self.world.rng.uniform(0.01, 0.5), self._connect)

    def _connect(self) -> None:
        host: Host = self._history.lines.any_host()
        process = host.process
        if process is None:
            self.connect_later()
            return
        self.world.note("watch", self.name, host.name, self.seen + 1)
        forget = process.at_end(self.connect_later)
        process.run(partial(self._open, process, forget))

    def _open(self, process: Process, forget: Callable[[], None]) -> None:
        forget()
        connection = _Connection(self, process)
        if self.world.chance(0.7):
            self.world.after(self.world.rng.uniform(0.5, 15), partial(self._leave, connection))

    def _leave(self, connection: _Connection) -> None:
        if connection.open:
            connection.close()
            self.connect_later()

    def take(self, revision: int, events: bytes) -> None:
        """Write down a response."""
        response = WatchResponse.FromString(events)
        found = [event(each) for each in response.events]
        self.replaced += [
            (each.kv.key, each.kv.mod_revision, key_value(each.prev_kv))
            for each in response.events
            if each.HasField("prev_kv")
        ]
        self.responses.append((revision, found))
        self.seen = max(self.seen, found[-1].revision)
        self.world.note("events", self.name, found[0].revision, found[-1].revision)

    def bookmark(self, revision: int) -> None:
        """Take the member's word that nothing up to a revision is missing: it is never asked for again."""
        self.world.note("bookmark", self.name, revision)
        self.seen = max(self.seen, revision)

    def compacted(self, compact_revision: int) -> None:
        """Read the state instead of what is gone."""
        self.world.note("compacted", self.name, compact_revision)
        if compact_revision <= self.seen + 1:
            raise HistoryError(f"{self.name} asked for {self.seen + 1}, refused by compaction at {compact_revision}")
        self._read(None)

    def _read(self, call: Call | None) -> None:
        if call is None or call.answer is None:
            self._history.make(self.name, Request((ALL if self.range[1] else Get(self.range[0]),)), self._read)
            return
        revision = call.answer.revision
        if revision > self.seen:
            self.skipped.append((self.seen + 1, revision + 1))
            self.seen = revision
        self.connect_later()

    def check(self, log: Sequence[Event]) -> None:
        """Judge what it got.

        Raises:
            HistoryError: it differs from the log.
        """
        key, end = self.range
        check_watch(log, self.responses, key=key, end=end, skipped=self.skipped)
        before: dict[bytes, object] = {}
        versions = {}
        for each in log:
            versions[each.key, each.revision] = before.get(each.key)
            before[each.key] = each.after
        for name, revision, previous in self.replaced:
            if versions[name, revision] != previous:
                raise HistoryError(
                    f"{self.name}: {name!r} at {revision} replaced {versions[name, revision]}, not {previous}"
                )
