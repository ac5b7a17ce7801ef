"""A registration's watch on its own record, through which it notices a deletion or an operator's request."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence

from kvserver.proto import kv_pb2
from recipes._core.rejected_watch import RejectedWatch
from recipes._runtime.event_loops.loop_shutdown import start_later
from recipes.client.client import Client
from recipes.client.transport.watch import WatchSink, WatchSpec
from recipes.errors import ClientError, CompactedError


class RecordWatch(WatchSink):
    """Watches a key from ``start_revision`` on. After a rejection it reports a problem, and resumes with backoff.

    Args:
        on_event: Called with the last event of each batch.
        on_ended: Called if the watch cannot resume, because its events were compacted or the client was closed.

    Attributes:
        has_ended: Whether that has happened.
    """

    def __init__(
        self,
        client: Client,
        key: bytes,
        start_revision: int,
        *,
        logger: logging.Logger,
        subject: str,
        on_event: Callable[[kv_pb2.Event], None],
        on_ended: Callable[[], None],
    ) -> None:
        self.has_ended = False
        self._watches = client._core.watches
        self._spec = WatchSpec(client.namespace + key, progress=True)
        self._on_event = on_event
        self._on_ended = on_ended
        self._rejected = RejectedWatch(client, logger, subject, "not noticing a drain request or a deleted record")
        self._timer: asyncio.TimerHandle | None = None
        self._subscription = self._watches.add(self._spec, self, start_revision)

    def close(self) -> None:
        """Stop watching."""
        self._subscription.close()
        self._rejected.problem.discard()
        if self._timer is not None:
            self._timer.cancel()

    def on_started(self, revision: int) -> None:
        self._rejected.problem.clear()

    def on_events(self, events: Sequence[kv_pb2.Event]) -> None:
        self._on_event(events[-1])

    def on_failed(self, error: ClientError) -> None:
        if isinstance(error, CompactedError) or self._watches.closed:
            self._end()
        else:
            self._timer = start_later(self._rejected.report(error, self._spec.key), self._resume)

    def _resume(self) -> None:
        if self._watches.closed:
            self._end()
        else:
            self._subscription = self._watches.add(self._spec, self, self._subscription.next_revision)

    def _end(self) -> None:
        self.close()
        self.has_ended = True
        self._on_ended()
