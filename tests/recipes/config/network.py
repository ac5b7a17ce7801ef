"""One process's connection to the cluster, whose reads and watches a test can count, delay and fail."""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict, deque
from typing import Any

import pytest

from kvserver.proto import rpc_pb2
from kvserver.proto.conventions import prefix_end
from recipes import Client, UnavailableError
from recipes._core.mirror.file_cache import State
from recipes._core.mirror.prefix_mirror import Mirror
from recipes.client.lease_clock import now
from recipes.client.pagination import list_range
from recipes.client.transport.channel import Channel
from tests.support.waiting import SECONDS_MAX, eventually, run_ready_tasks


class Network:
    """Intercepts the requests of one client.

    Args:
        client: The client of the process under test.
        observer: Another client in the same namespace, which is not affected.

    Attributes:
        reads: The key of each range request so far, without the namespace.
        is_cut: Whether every request fails, as in an outage.
    """

    def __init__(self, monkeypatch: pytest.MonkeyPatch, client: Client, observer: Client) -> None:
        self.client = client
        self.reads: list[str] = []
        self.is_cut = False
        self._observer = observer
        self._faults: dict[str, deque[Exception | asyncio.Event]] = defaultdict(deque)
        self._mirrors: list[Mirror] = []
        self._in_flight = 0
        self._responses = 0
        unary = Channel.unary
        start = Mirror.start

        async def intercepted(channel: Channel, path: bytes, message: bytes, *args: Any, **options: Any) -> bytes:
            if channel is not client._channel:
                return await unary(channel, path, message, *args, **options)
            await self._before_request(path, message)
            self._in_flight += 1
            try:
                return await unary(channel, path, message, *args, **options)
            finally:
                self._in_flight -= 1
                self._responses += 1

        async def tracked(mirror: Mirror, *args: Any, **options: Any) -> None:
            if mirror._client is client and mirror not in self._mirrors:
                self._mirrors.append(mirror)
            await start(mirror, *args, **options)

        monkeypatch.setattr(Channel, "unary", intercepted)
        monkeypatch.setattr(Mirror, "start", tracked)
        # On a slow machine, the delayed read that identifies the store would add to the reads that the tests count.
        monkeypatch.setattr("recipes.client.transport.watch.LEARN_SECONDS", 3600)
        # On a slow machine, these timeouts would make a start fall back to its cache although the server is healthy.
        monkeypatch.setattr("recipes._core.mirror.prefix_mirror.CACHED_START_SECONDS", SECONDS_MAX)
        monkeypatch.setattr("recipes.config.reading.watched_key.CACHED_START_SECONDS", SECONDS_MAX)

    async def _before_request(self, path: bytes, message: bytes) -> None:
        if path.endswith(b"/Range"):
            key = rpc_pb2.RangeRequest.FromString(message).key.removeprefix(self.client.namespace).decode()
            self.reads.append(key)
            fault = self._faults[key].popleft() if self._faults[key] else None
            if isinstance(fault, Exception):
                raise fault
            if fault is not None:
                await fault.wait()
        if self.is_cut:
            raise UnavailableError("the network is cut")

    def fail_read(self, key: str, error: Exception | None = None) -> None:
        """Fail one read of a key. The faults of a key apply to its next reads, in the order of the calls."""
        self._faults[key].append(error or UnavailableError("the read failed"))

    def hold_read(self, key: str) -> asyncio.Event:
        """Hold back one read of a key until the returned event is set."""
        release = asyncio.Event()
        self._faults[key].append(release)
        return release

    def mirror(self, key: str) -> Mirror:
        """Return the open mirror of a key."""
        (found,) = (one for one in self._open_mirrors() if one._key == self.client.namespace + key.encode())
        return found

    def pause_watch(self, key: str) -> None:
        """Deliver no events of a key until its mirror has read it again."""
        self.mirror(key)._subscription.pause()

    async def restore(self) -> None:
        """End the outage, and wait until the process has read every key."""
        self.is_cut = False
        await eventually(lambda: all(one.revision for one in self._open_mirrors()))
        await self.settle()

    async def settle(self) -> None:
        """Wait until the running watches have delivered all changes, and the process has nothing left to do.

        It does not wait for timers, such as a backoff, or for reads that are held back.
        """
        namespace = self.client.namespace
        stored, _ = await list_range(self._observer.rpc, namespace, prefix_end(namespace))
        deadline = time.monotonic() + SECONDS_MAX
        while True:
            is_delivered = all(_has_all_events(mirror, stored) for mirror in self._open_mirrors())
            if is_delivered and await self._stays_idle():
                return
            assert time.monotonic() < deadline, "the process never settled"
            await asyncio.sleep(0.001)

    async def _stays_idle(self) -> bool:
        if self._in_flight:
            return False
        responses = self._responses
        await run_ready_tasks()
        return not self._in_flight and self._responses == responses

    def _open_mirrors(self) -> list[Mirror]:
        return [one for one in self._mirrors if not one.closed]

    @property
    def problems(self) -> list[tuple[str, str]]:
        """The kind and the subject of each problem of the process."""
        return problems_of(self.client)


def problems_of(client: Client) -> list[tuple[str, str]]:
    """Return the kind and the subject of each problem that a service on this client would show."""
    return sorted((one.problem.kind, one.problem.subject) for one in client._problems.current(now()))


def _has_all_events(mirror: Mirror, stored: State) -> bool:
    watch = mirror._subscription
    if watch is None or watch.paused or watch.closed:
        return True
    end = mirror._end or mirror._key + b"\0"
    return mirror.state == {key: item for key, item in stored.items() if mirror._key <= key < end}
