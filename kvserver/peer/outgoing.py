"""The way to one other member: a connection that is dialled again whenever it is lost, and the questions over it.

States: *dialling* -> *up* -> *resting* -> *dialling* ...; left by :meth:`Outgoing.close` alone. Messages and questions
go over the connection while it is up, and are refused otherwise: nothing is kept for later, since Raft repeats itself
and a question's sender has to know.

A rest grows with each failure and has jitter, so that members do not knock in step. The rest ends at once when the
other member connects to this one, since that member runs then. After a connection that had lasted there is no rest:
whether the other member's process has ended, and a new leader is needed, shows at the next attempt.

A proxy may accept a connection before the member behind it listens, and never pass it on. So a dial that still hangs
shortly after that member has connected to this one is made anew, once: on a slow network the second one gets its time.

A member that gets other URLs (``member update``) may not be there yet, or never, if they are mistyped: the connection
that works stays until one of the new URLs answers, and the URLs where the member was reached are tried too until then.
"""

from __future__ import annotations

import asyncio
import logging
import struct
from collections.abc import Awaitable, Callable, Sequence
from itertools import count

from tornado.iostream import StreamClosedError

from kvserver import limits
from kvserver.errors import TimeoutConnectionLostError
from kvserver.metrics import Histogram
from kvserver.node.core.transport import Done, NotAskedError
from kvserver.peer import codec
from kvserver.peer.clone_detector import Incumbent
from kvserver.peer.codec import PeerProtocolError
from kvserver.peer.connection import Connection
from kvserver.peer.dial import UnreachableError, Upgraded, take_socket
from kvserver.peer.identity import DUPLICATE, GONE, RefusedError
from kvserver.system.runtime import Clock, Rng

log = logging.getLogger(__name__)

ROUND_TRIP_BOUNDS_SECONDS = tuple(0.0001 * 2**power for power in range(16))
"""Bounds of the histogram of round trips, 0.1 ms to 3.3 s: etcd's."""

_PING = struct.Struct("<d")

Dial = Callable[[str], Awaitable[Upgraded]]
"""Opens an upgraded stream to a peer URL; raises UnreachableError or RefusedError."""


class Outgoing:
    """The connection that this member opens to one other member, with what waits to be sent over it.

    Args:
        member_id: whose.
        urls: where it listens for others.
        dial: connects to one of them.
        clock: monotonic time, for round trips.
        rng: jitter.
        on_removed: called when the member says that this one was removed from the cluster.
        on_gone: called when the member's machine says that nobody listens there.
        on_duplicate: called with the reason when the member says that this process is a duplicate.
        on_connected: called when :attr:`incumbent` is that of a new connection.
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
        """Where it was reached last."""
        self.round_trips = Histogram(ROUND_TRIP_BOUNDS_SECONDS)
        self.failures = 0
        """Messages and questions that could not be sent."""
        self.losses = 0
        """Connections lost."""
        self.incumbent = Incumbent()
        self._dial = dial
        self._clock = clock
        self._rng = rng
        self._on_removed = on_removed
        self._on_gone = on_gone
        self._on_duplicate = on_duplicate
        self._on_connected = on_connected
        self._connection: Connection | None = None
        self._lost: asyncio.Future[str] | None = None
        self._bytes_sent_before = 0
        self._calls: dict[int, Done] = {}
        self._numbers = count(1)
        self._unanswered_pings = 0
        self._backed_up_at = -1
        self._hurry = asyncio.Event()
        self._first_dial: asyncio.Timeout | None = None
        self._noted = ""
        self._former: tuple[str, ...] = ()
        self._moving: asyncio.Task[None] | None = None
        self._moved: tuple[str, Upgraded] | None = None
        self._task = asyncio.get_running_loop().create_task(self._run())

    @property
    def is_up(self) -> bool:
        """Whether there is a connection now."""
        return self._connection is not None

    @property
    def bytes_sent(self) -> int:
        """Bytes sent, over all connections."""
        return self._bytes_sent_before + (self._connection.bytes_sent if self._connection is not None else 0)

    # -- sending --------------------------------------------------------------------------------------------------

    def write(self, frames: bytes) -> bool:
        """Send frames at once; False if they are lost."""
        connection = self._connection
        if connection is not None and connection.write(frames):
            return True
        self.failures += 1
        return False

    def call(self, kind: int, payload: bytes, done: Done) -> None:
        """Ask a question; see ``node.transport.Transport.call``."""
        connection = self._connection
        if connection is None or not connection.is_open:
            self.failures += 1
            done(NotAskedError())
            return
        number = next(self._numbers)
        self._calls[number] = done
        connection.post(codec.encode_question(number, kind, payload))

    def ping(self) -> None:
        """Measure the round trip, and give the connection up if it has been silent for too long."""
        connection = self._connection
        if connection is None or not connection.is_open:
            return
        moved = connection.is_backed_up and connection.bytes_sent != self._backed_up_at
        self._backed_up_at = connection.bytes_sent
        if moved:
            self._unanswered_pings = 0  # slow, but it reads: the answers to pings come behind all that waits
        elif self._unanswered_pings >= limits.PEER_PINGS_LOST_MAX:
            connection.close(f"{self._unanswered_pings} pings were not answered")
            return
        self._unanswered_pings += 1
        connection.write(codec.encode_frame(codec.PING, _PING.pack(self._clock.monotonic())))

    # -- the connection -------------------------------------------------------------------------------------------

    def hurry(self) -> None:
        """Dial at once: there is a sign that the member is there."""
        self._hurry.set()
        if self._first_dial is not None and self._first_dial.when() is None:
            self._first_dial.reschedule(asyncio.get_running_loop().time() + limits.PEER_DIAL_HURRIED_SECONDS)

    async def _connect(self, url: str) -> Upgraded:
        """Return a stream to a URL; raises as the dial does."""
        try:
            async with asyncio.timeout(None) as self._first_dial:
                return await self._dial(url)
        except TimeoutError:
            log.debug("member %x runs, and the dial of %s hangs: dialling again", self.member_id, url)
        finally:
            self._first_dial = None
        return await self._dial(url)

    def move(self, urls: tuple[str, ...]) -> None:
        """Look for the member at other URLs; the connection that works stays until one of them answers."""
        self._former = tuple({*self._former, self.url} - set(urls))
        self.urls = urls
        if self._moving is not None:
            self._moving.cancel()
            self._moving = None
        if self.is_up and self.url not in urls:
            self._moving = asyncio.get_running_loop().create_task(self._move(urls))
        self.hurry()

    def try_also(self, urls: tuple[str, ...]) -> None:
        """Look for the member where it says that it is, as long as its own URLs do not answer."""
        if not self.is_up:
            self._former = tuple({*self._former, *urls} - set(self.urls))

    async def _move(self, urls: tuple[str, ...]) -> None:
        """Connect at a new URL, then give up the old connection."""
        pause = limits.PEER_REDIAL_SECONDS_MIN
        while True:
            for url in urls:
                try:
                    upgraded = await self._dial(url)
                except (RefusedError, UnreachableError) as error:
                    self._note(f"does not answer at {url} yet: {error}", logging.WARNING)
                    continue
                if self._moved is not None:
                    self._moved[1].stream.close()
                self._moved = url, upgraded
                self._moving = None
                if self._connection is not None:
                    self._connection.close(f"the member moved to {url}")
                return
            pause = min(2 * pause, limits.PEER_REDIAL_SECONDS_MAX)
            await asyncio.sleep(pause * (0.5 + self._rng.random() / 2))

    def close(self) -> None:
        """Give the member up for good."""
        self._task.cancel()
        if self._moving is not None:
            self._moving.cancel()
        if self._moved is not None:
            self._moved[1].stream.close()
        if self._connection is not None:
            self._connection.close("not needed any more")

    async def _run(self) -> None:
        pause = limits.PEER_REDIAL_SECONDS_MIN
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
                self._note(f"refuses this member: {error}", logging.ERROR)
                if error.status == GONE:
                    self._on_removed()
                elif error.status == DUPLICATE:
                    self._on_duplicate(str(error))
                pause = limits.PEER_REFUSED_SECONDS
            except UnreachableError as error:
                self._note(f"cannot be reached: {error}", logging.WARNING)
                if error.is_refused and url == self.url:
                    self._on_gone()
                pause = min(2 * pause, limits.PEER_REDIAL_SECONDS_MAX)
            except Exception:  # without this loop the member would never hear from this one again
                log.exception("member %x cannot be reached: dialling failed, and is tried again", self.member_id)
                pause = limits.PEER_REFUSED_SECONDS
            else:
                pause = limits.PEER_REDIAL_SECONDS_MIN
                self.url = url
                if url in self.urls:
                    self._former = ()
                self._note(f"is connected at {url}", logging.INFO)
                began = self._clock.monotonic()
                reason = await lost
                if self._moving is not None:
                    # The member closes a connection when a newer one comes: the one to its new place may be it.
                    await asyncio.wait({self._moving}, timeout=pause)
                if self._moved is not None:
                    continue
                self._note(f"was lost: {reason}", logging.WARNING)
                if self._clock.monotonic() - began > limits.PEER_REDIAL_SECONDS_MAX:
                    continue  # at once: if the member's process has ended, it is time to know
            try:
                async with asyncio.timeout(pause * (0.5 + self._rng.random() / 2)):
                    await self._hurry.wait()
            except TimeoutError:
                pass
            self._hurry.clear()

    def _adopt(self, upgraded: Upgraded, url: str) -> asyncio.Future[str]:
        """Use the stream to a URL from now on; return the future of why it was lost.

        Raises:
            UnreachableError: it is closed already.
        """
        try:
            sock = take_socket(upgraded.stream)
        except StreamClosedError as error:
            raise UnreachableError(f"{url}: the connection was closed") from error
        self._lost = asyncio.get_running_loop().create_future()
        self._unanswered_pings = 0
        self._connection = Connection(sock, self._take, self._down)
        self.incumbent = Incumbent(upgraded.process_id)
        self._on_connected()
        return self._lost

    def _down(self, reason: str) -> None:
        connection = self._connection
        if connection is None:
            return
        self._connection = None
        self.incumbent = Incumbent()
        self._bytes_sent_before += connection.bytes_sent
        self.losses += 1
        if self._lost is not None and not self._lost.done():
            self._lost.set_result(reason)
        calls, self._calls = self._calls, {}
        for done in calls.values():
            done(TimeoutConnectionLostError())

    def _note(self, what: str, level: int) -> None:
        """Log a change; the same failure again is no news."""
        if what != self._noted:
            self._noted = what
            log.log(level, "member %x %s", self.member_id, what)

    def _take(self, frames: Sequence[tuple[int, bytes]]) -> None:
        for kind, payload in frames:
            if kind in (codec.ANSWER, codec.REFUSAL):
                number, result = codec.decode_answer(kind, payload)
                done = self._calls.pop(number, None)
                if done is None:
                    raise PeerProtocolError(f"an answer to question {number}, which was not asked")
                done(result)
            elif kind == codec.PONG and len(payload) == _PING.size:
                self._unanswered_pings = 0
                (sent_at,) = _PING.unpack(payload)
                self.incumbent.answered(sent_at)
                self.round_trips.observe(max(0.0, self._clock.monotonic() - sent_at))
            else:
                raise PeerProtocolError(f"a frame of kind {kind} where answers belong")
