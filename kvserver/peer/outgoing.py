"""The outgoing connections to one peer, with automatic reconnects and in-flight requests.

States: *dialling* -> *up* -> *backing off* -> *dialling* ..., until :meth:`Outgoing.close`. Messages and requests fail
unless the connection is up. They are not queued, because Raft retransmits and a request's caller needs the error.

While the main connection is up, a second one carries the *urgent* traffic: lease renewals, and the small messages that
confirm the leader for them. They would otherwise wait behind megabytes of entries in the socket buffers. Without the
second connection, the main one carries everything.

Reconnects use exponential backoff with jitter. The backoff is cut short when the peer connects to this member, which
proves that it is running. A connection that had been stable is redialled immediately, because that attempt reveals
whether the peer's process has exited and a new leader is needed.

A proxy may accept a connection before the member behind it listens, and never forward it. So a dial that still hangs
shortly after the peer has connected to this member is restarted, but only once, to allow for slow networks.

After ``member update``, the new URLs may not be live yet, or may be mistyped. Until one of them responds, the working
connection is kept and the previous URLs are dialled too.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import struct
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from itertools import count

from tornado.iostream import StreamClosedError

from kvserver import limits
from kvserver.errors import TimeoutConnectionLostError
from kvserver.metrics import Histogram
from kvserver.node.core import leader_calls
from kvserver.node.core.transport import Done, NotSentError
from kvserver.peer import codec
from kvserver.peer.clone_detector import Incumbent
from kvserver.peer.codec import PeerProtocolError
from kvserver.peer.connection import PeerConnection
from kvserver.peer.dial import UnreachableError, Upgraded, take_socket
from kvserver.peer.identity import DUPLICATE, GONE, MESSAGES_PATH, URGENT_PATH, RefusedError
from kvserver.system.background_tasks import start_background_task
from kvserver.system.runtime import Clock, Rng

log = logging.getLogger(__name__)

ROUND_TRIP_BOUNDS_SECONDS = tuple(0.0001 * 2**power for power in range(16))
"""etcd's histogram buckets for round-trip times, from 0.1 ms to 3.3 s."""

Dial = Callable[[str, str], Awaitable[Upgraded]]
"""Opens an upgraded stream to a peer URL and a path; raises UnreachableError or RefusedError."""


_PING = struct.Struct("<d")


class Outgoing:
    """The connections that this member opens to one peer.

    Args:
        member_id: the peer's member id.
        urls: the peer's URLs.
        dial: connects to one URL.
        clock: the monotonic clock, for round-trip times.
        rng: the source of jitter.
        on_removed: called when the peer reports that this member was removed from the cluster.
        on_gone: called when the peer's host refuses the connection.
        on_duplicate: called with the reason when the peer reports that this process is a duplicate.
        on_connected: called after :attr:`incumbent` is set for a new connection.
    """

    def __init__(
        self,
        member_id: int,
        urls: tuple[str, ...],
        *,
        dial: Dial,
        clock: Clock,
        rng: Rng,
        on_removed: Callable[[], None],
        on_gone: Callable[[], None],
        on_duplicate: Callable[[str], None],
        on_connected: Callable[[], None],
    ) -> None:
        self.member_id = member_id
        self.urls = urls
        self.url = urls[0]
        """The URL of the last successful connection."""
        self.round_trips = Histogram(ROUND_TRIP_BOUNDS_SECONDS)
        self.failures = 0
        """The number of messages and requests that could not be sent."""
        self.losses = 0
        """The number of lost connections."""
        self.incumbent = Incumbent()
        self._dial = dial
        self._clock = clock
        self._rng = rng
        self._on_removed = on_removed
        self._on_gone = on_gone
        self._on_duplicate = on_duplicate
        self._on_connected = on_connected
        self._main: _Link | None = None
        self._urgent: _Link | None = None
        self._urgent_task: asyncio.Task[None] | None = None
        self._lost: asyncio.Future[str] | None = None
        self._bytes_sent_before = 0
        self._redial = asyncio.Event()
        self._first_dial: asyncio.Timeout | None = None
        self._logged = ""
        self._former: tuple[str, ...] = ()
        self._moving: asyncio.Task[None] | None = None
        self._moved: tuple[str, Upgraded] | None = None
        self._task: asyncio.Task[None] | None = start_background_task(self._run(), f"connects to member {member_id:x}")

    @property
    def is_up(self) -> bool:
        """Whether the peer is connected."""
        return self._main is not None

    @property
    def bytes_sent(self) -> int:
        """Bytes sent, over all connections."""
        return self._bytes_sent_before + sum(link.connection.bytes_sent for link in (self._main, self._urgent) if link)

    # -- sending --------------------------------------------------------------------------------------------------

    def write(self, frames: bytes, is_urgent: bool = False) -> bool:
        """Send frames immediately; return False if they were dropped."""
        link = (is_urgent and self._urgent) or self._main
        if link is not None and link.connection.write(frames):
            return True
        self.failures += 1
        return False

    def call(self, kind: int, payload: bytes, done: Done, is_urgent: bool = False) -> None:
        """Send a request; see ``node.core.transport.Transport.call``."""
        link = (is_urgent and self._urgent) or self._main
        if link is None or not link.connection.is_open:
            self.failures += 1
            done(NotSentError())
        else:
            link.call(kind, payload, done)

    def ping(self) -> None:
        """Ping on each connection, to measure the round-trip time and to notice a dead path."""
        for link in (self._main, self._urgent):
            if link is not None:
                link.ping(self._clock.monotonic())

    def _pong(self, sent_at: float) -> None:
        self.incumbent.answered(sent_at)
        self.round_trips.observe(max(0.0, self._clock.monotonic() - sent_at))

    # -- the urgent connection ------------------------------------------------------------------------------------

    async def _keep_urgent_link(self, url: str, process_id: str) -> None:
        """Keep a second connection to the process at the end of the main one, until this task is cancelled."""
        while True:
            try:
                await self._run_urgent_link(await self._dial(url, URGENT_PATH), process_id)
            except (RefusedError, UnreachableError, StreamClosedError) as error:
                # Log only at debug level, because the main connection fails for the same reasons and reports them.
                log.debug("member %x accepts no connection for urgent messages: %s", self.member_id, error)
                await asyncio.sleep(limits.PEER_REFUSED_SECONDS)
            else:
                await asyncio.sleep(limits.PEER_REDIAL_SECONDS_MAX)

    async def _run_urgent_link(self, upgraded: Upgraded, process_id: str) -> None:
        # A different process ID means that the peer has restarted, so the main connection is about to end.
        if upgraded.process_id != process_id:
            upgraded.stream.close()
            return
        lost = asyncio.Event()

        def down(reason: str) -> None:
            self._bytes_sent_before += link.connection.bytes_sent
            if self._urgent is link:
                self._urgent = None
            lost.set()

        link = _Link(take_socket(upgraded.stream), lambda sent_at: None, down)
        self._urgent = link
        await lost.wait()

    def _close_urgent_link(self) -> None:
        if self._urgent_task is not None:
            self._urgent_task.cancel()
            self._urgent_task = None
        if self._urgent is not None:
            self._urgent.connection.close("the main connection has ended")

    # -- the main connection --------------------------------------------------------------------------------------

    def redial_now(self) -> None:
        """Skip the backoff, because the peer appears to be running."""
        self._redial.set()
        if self._first_dial is not None and self._first_dial.when() is None:
            self._first_dial.reschedule(asyncio.get_running_loop().time() + limits.PEER_DIAL_HURRIED_SECONDS)

    async def _connect(self, url: str) -> Upgraded:
        """Dial a URL, restarting a hung dial once. Raises the same errors as ``dial``."""
        try:
            async with asyncio.timeout(None) as self._first_dial:
                return await self._dial(url, MESSAGES_PATH)
        except TimeoutError:
            log.debug("member %x is running, but dialling %s hangs; redialling", self.member_id, url)
        finally:
            self._first_dial = None
        return await self._dial(url, MESSAGES_PATH)

    def move(self, urls: tuple[str, ...]) -> None:
        """Switch to new peer URLs. The current connection is kept until one of them responds."""
        self._former = tuple({*self._former, self.url} - set(urls))
        self.urls = urls
        self._restart_move()
        self.redial_now()

    def _restart_move(self) -> None:
        """Keep dialling the peer's configured URLs if it is connected at another one."""
        if self._moving is not None:
            self._moving.cancel()
            self._moving = None
        if self.is_up and self.url not in self.urls:
            self._moving = start_background_task(
                self._move(self.urls), f"dials the new URLs of member {self.member_id:x}"
            )

    def try_also(self, urls: tuple[str, ...]) -> None:
        """Also dial the URLs that the peer advertises, while its configured URLs do not respond."""
        if not self.is_up:
            self._former = tuple({*self._former, *urls} - set(self.urls))

    async def _move(self, urls: tuple[str, ...]) -> None:
        """Connect to a new URL, then close the old connection."""
        backoff = limits.PEER_REDIAL_SECONDS_MIN
        while True:
            for url in urls:
                try:
                    upgraded = await self._dial(url, MESSAGES_PATH)
                except (RefusedError, UnreachableError) as error:
                    self._log_change(f"is not reachable at {url} yet: {error}", logging.WARNING)
                    continue
                if self._moved is not None:
                    self._moved[1].stream.close()
                self._moved = url, upgraded
                self._moving = None
                if self._main is not None:
                    self._main.connection.close(f"the member moved to {url}")
                return
            backoff = min(2 * backoff, limits.PEER_REDIAL_SECONDS_MAX)
            await asyncio.sleep(backoff * (0.5 + self._rng.random() / 2))

    def close(self) -> None:
        """Close the connection and stop reconnecting."""
        for task in (self._task, self._moving):
            if task is not None:
                task.cancel()
        self._task = self._moving = None
        if self._moved is not None:
            self._moved[1].stream.close()
        if self._main is not None:
            self._main.connection.close("no longer needed")
        self._close_urgent_link()

    async def _run(self) -> None:
        backoff = limits.PEER_REDIAL_SECONDS_MIN
        attempt = 0
        while True:
            urls = (*self.urls, *self._former)
            url = urls[attempt % len(urls)]
            attempt += 1
            try:
                if self._moved is not None:
                    (url, upgraded), self._moved = self._moved, None
                else:
                    upgraded = await self._connect(url)
                lost = self._adopt(upgraded, url)
            except RefusedError as error:
                self._log_change(f"rejected this member: {error}", logging.ERROR)
                if error.status == GONE:
                    self._on_removed()
                elif error.status == DUPLICATE:
                    self._on_duplicate(str(error))
                backoff = limits.PEER_REFUSED_SECONDS
            except UnreachableError as error:
                self._log_change(f"cannot be reached: {error}", logging.WARNING)
                if error.is_refused and url == self.url:
                    self._on_gone()
                backoff = min(2 * backoff, limits.PEER_REDIAL_SECONDS_MAX)
            except Exception:
                # This loop must survive any error, or the peer would never be dialled again.
                log.exception("member %x cannot be reached: unexpected error while dialling; retrying", self.member_id)
                backoff = limits.PEER_REFUSED_SECONDS
            else:
                backoff = limits.PEER_REDIAL_SECONDS_MIN
                self.url = url
                if url in self.urls:
                    self._former = ()
                self._restart_move()
                self._log_change(f"is connected at {url}", logging.INFO)
                began = self._clock.monotonic()
                reason = await lost
                if self._moving is not None:
                    # A connection to the peer's new URL is being opened. The peer may have closed the old connection
                    # because the new one arrived, so wait for that attempt before reporting a disconnect.
                    await asyncio.wait({self._moving}, timeout=backoff)
                if self._moved is not None:
                    continue
                self._log_change(f"disconnected: {reason}", logging.WARNING)
                if self._clock.monotonic() - began > limits.PEER_REDIAL_SECONDS_MAX:
                    # Redial without backoff, to detect quickly whether the peer's process has exited.
                    continue
            try:
                async with asyncio.timeout(backoff * (0.5 + self._rng.random() / 2)):
                    await self._redial.wait()
            except TimeoutError:
                pass
            self._redial.clear()

    def _adopt(self, upgraded: Upgraded, url: str) -> asyncio.Future[str]:
        """Start using an upgraded stream; return a future that resolves to the reason it closed.

        Raises:
            UnreachableError: the stream is already closed.
        """
        try:
            sock = take_socket(upgraded.stream)
        except StreamClosedError as error:
            raise UnreachableError(f"{url}: the connection was closed") from error
        self._lost = asyncio.get_running_loop().create_future()
        self._main = _Link(sock, self._pong, self._down)
        self._urgent_task = start_background_task(
            self._keep_urgent_link(url, upgraded.process_id),
            f"keeps a connection for urgent messages to member {self.member_id:x}",
        )
        self.incumbent = Incumbent(upgraded.process_id)
        self._on_connected()
        return self._lost

    def _down(self, reason: str) -> None:
        link = self._main
        if link is None:
            return
        self._main = None
        self._close_urgent_link()
        self.incumbent = Incumbent()
        self._bytes_sent_before += link.connection.bytes_sent
        self.losses += 1
        if self._lost is not None and not self._lost.done():
            self._lost.set_result(reason)

    def _log_change(self, what: str, level: int) -> None:
        """Log a state change, suppressing repeats."""
        if what != self._logged:
            self._logged = what
            log.log(level, "member %x %s", self.member_id, what)


class _Link:
    """Matches responses to requests, and closes the connection when the peer stops responding.

    Args:
        sock: the upgraded socket.
        on_pong: called with the time at which an answered ping was sent.
        on_lost: called once with the reason the connection closed, before its requests fail.
    """

    def __init__(self, sock: socket.socket, on_pong: Callable[[float], None], on_lost: Callable[[str], None]) -> None:
        self.connection = PeerConnection(sock, self._take, partial(self._down, on_lost))
        self._on_pong = on_pong
        self._calls: dict[int, Done] = {}
        self._numbers = count(1)
        self._unanswered_pings = 0
        self._backed_up_at = -1

    def call(self, kind: int, payload: bytes, done: Done) -> None:
        """Send a request on the open connection."""
        number = next(self._numbers)
        self._calls[number] = done
        self.connection.post(codec.encode_request(number, kind, payload))
        # Send proposals immediately, because the engine has already batched the writes of this event loop iteration.
        if kind == leader_calls.PROPOSE:
            self.connection.flush()

    def ping(self, now: float) -> None:
        """Send a ping, or close the connection if too many pings went unanswered."""
        connection = self.connection
        if not connection.is_open:
            return
        moved = connection.is_backed_up and connection.bytes_sent != self._backed_up_at
        self._backed_up_at = connection.bytes_sent
        if moved:
            # The peer is slow but still reading. The pings are queued behind other data, so they do not count as lost.
            self._unanswered_pings = 0
        elif self._unanswered_pings >= limits.PEER_PINGS_LOST_MAX:
            connection.close(f"no response to {self._unanswered_pings} pings")
            return
        self._unanswered_pings += 1
        connection.write(codec.encode_frame(codec.PING, _PING.pack(now)))

    def _down(self, on_lost: Callable[[str], None], reason: str) -> None:
        on_lost(reason)
        calls, self._calls = self._calls, {}
        for done in calls.values():
            done(TimeoutConnectionLostError())

    def _take(self, frames: Sequence[tuple[int, bytes]]) -> None:
        for kind, payload in frames:
            if kind in (codec.RESPONSE, codec.ERROR):
                number, result = codec.decode_response(kind, payload)
                done = self._calls.pop(number, None)
                if done is None:
                    raise PeerProtocolError(f"response to unknown request {number}")
                done(result)
            elif kind == codec.PONG and len(payload) == _PING.size:
                self._unanswered_pings = 0
                self._on_pong(*_PING.unpack(payload))
            else:
                raise PeerProtocolError(f"unexpected frame of kind {kind}: expected a response")
