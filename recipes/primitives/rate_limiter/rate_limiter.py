"""A limit on calls a second that holds for many processes together, without a request for each call.

Keys: ``limits/<name>/<process>``, leased, JSON with the calls a second that the process wants, and its ``rate``.

Each process computes its share from these keys (:mod:`recipes.primitives.rate_limiter.shares`) and keeps to it by its
own steady clock. Keys are written when a process comes or goes, and when it becomes busy or idle. While the servers are
away each process goes on with the share it had.
"""

from __future__ import annotations

import asyncio
import json
import logging
from datetime import timedelta
from typing import Self

from kvserver.proto import kv_pb2
from recipes._base.arguments import TimeLimit, number, plain_name, unique_owner, whole_number
from recipes._base.lifecycle import Condition, Openable
from recipes._core.prefix_mirror import Change, Mirror
from recipes.client.client import Client
from recipes.client.forking import keep, tell_after_fork
from recipes.client.idempotent_writes import shielded
from recipes.client.lease_clock import SessionState, now
from recipes.client.retry import Retry
from recipes.client.session import Session, check_ttl
from recipes.errors import AcquireTimeoutError, ClientError
from recipes.primitives.keys import RATE_LIMITS
from recipes.primitives.rate_limiter.shares import Allowance, Demand, SettledShare, fair_share

logger = logging.getLogger("recipes.ratelimiter")

BURST_SECONDS = 0.1
"""By default, calls of so many seconds may be made at once: less would be lost to timers that fire late."""

RATE_MAX = 1_000_000.0


class RateLimiter(Openable):
    """At most so many calls a second, over all processes that use the same name.

    In any span of time there are at most ``rate`` calls a second, plus ``burst``, plus one for each process. Busy
    processes get what idle ones leave. A process joins when it is opened, or else at its first call, and earns calls
    from half a second later on: open it at the start if the first :meth:`try_acquire` is to pass.

    Args:
        client: The client; limits are below its namespace.
        name: The limit's name, without slashes.
        rate: Calls a second of all processes together. While they disagree, the lowest rate applies, with a warning.
        burst: How many calls all processes together may make at once after a pause; a tenth of a second's by default.
        ttl: Seconds after which the others get the share of a process that died.

    ::

        limiter = RateLimiter(kv, "mail-provider", rate=50)
        for letter in letters:
            await limiter.acquire()
            await send(letter)
    """

    def __init__(
        self, client: Client, name: str, rate: float, *, burst: int | None = None, ttl: int | timedelta = 10
    ) -> None:
        self.name = plain_name("limit", name)
        self.rate = number("rate", rate, most=RATE_MAX, unit="calls a second")
        self._burst = BURST_SECONDS * rate if burst is None else float(whole_number("burst", burst))
        self._ttl = check_ttl(ttl)
        self._client = client
        self._closed = False
        self._begin()
        tell_after_fork(self)

    def _begin(self) -> None:
        self._key = f"{RATE_LIMITS}{self.name}/{unique_owner()}"
        self._mirror: Mirror | None = None
        self._session: Session | None = None
        self._staying: asyncio.Task[None] | None = None
        self._told = ""
        self._wishes: dict[bytes, float] = {}
        self._rates: dict[bytes, float] = {}
        self._other_rates: set[float] = set()
        self._joining = asyncio.Lock()
        self._line = asyncio.Lock()
        self._changed = Condition()
        self._wanting = Condition()
        self._demand = Demand(self.rate)
        self._allowance = Allowance(now())
        self._settled = SettledShare(now())

    def after_fork(self) -> None:
        """Join as a process of its own in a forked child."""
        keep((self._mirror, self._session, self._staying, self._changed, self._wanting))
        self._begin()

    # calls

    async def acquire(self, calls: int = 1, *, timeout: float | timedelta | None = None) -> None:
        """Wait until a call may be made, first come, first served.

        Args:
            calls: How many calls it counts as.
            timeout: Seconds to wait; for ever when None.

        Raises:
            AcquireTimeoutError: the time passed; nothing is counted.
            ClientError: this process could not join, since no server answered.
            RuntimeError: it was closed.
        """
        whole_number("calls", calls)
        async with TimeLimit(timeout, self._too_late, AcquireTimeoutError):
            await self._ask(calls)
            async with self._line:
                while not self._take(calls):
                    await self._wait(calls)

    async def try_acquire(self, calls: int = 1) -> bool:
        """Return whether a call may be made at this moment, and count it then.

        Raises:
            ClientError: this process could not join, since no server answered.
            RuntimeError: it was closed.
        """
        whole_number("calls", calls)
        await self._ask(calls)
        return not self._line.locked() and self._take(calls)

    def _too_late(self, time: str) -> str:
        return f"limit {self.name!r}: no call was free in {time}; this process may make {self.share:.3g} a second"

    async def _ask(self, calls: int) -> None:
        was_idle = self._demand.is_idle
        self._demand.ask(calls)
        if self._staying is None:
            self._demand.fall_short()  # so that the first word to the others says that somebody waits
            await self.open()
        elif was_idle:
            self._wanting.notify_all()

    def _take(self, calls: int) -> bool:
        if self._closed:
            raise RuntimeError(f"{self!r} is closed")
        if self._allowance.take(calls, self._most(self._accrue())):
            return True
        if self._demand.wanted < self.rate:
            self._wanting.notify_all()
        self._demand.fall_short()
        return False

    async def _wait(self, calls: int) -> None:
        """Wait until the calls should be there, or the share changes."""
        seconds = self._allowance.missing_seconds(calls, self._most(self.share))
        settles = self._settled.settles_in(now())
        if settles is not None:
            seconds = min(seconds, settles)
        try:
            async with asyncio.timeout(None if seconds == float("inf") else seconds):
                await self._changed.wait()
        except TimeoutError:
            pass

    def _most(self, share: float) -> float:
        """Return how many calls this process may make at once."""
        return max(1.0, self._burst * share / self.rate)

    # the share

    @property
    def share(self) -> float:
        """How many calls a second this process may make at present; 0 before it has joined."""
        return self._accrue()

    def _accrue(self) -> float:
        """Credit the time that has passed, each part of it at the share of that time; return the present share."""
        for moment, share in self._settled.steps(now()):
            self._allowance.grow(moment, share, self._most(share))
        return share

    def _keys_changed(self, changes: list[Change]) -> None:
        key = self._client.namespace + self._key.encode()
        for change in changes:
            if change.new is not None:
                self._wishes[change.key], self._rates[change.key] = self._read(change.new)
            elif change.key != key:
                self._wishes.pop(change.key, None)
                self._rates.pop(change.key, None)
            elif not self._closed:
                # Its session ended. It still counts here: it goes on, and the others count it again in a moment.
                self._told = ""
                self._wanting.notify_all()
        limit = self._agree_on_rate()
        if key in self._wishes:
            self._accrue()
            self._settled.update(now(), fair_share(limit, self._wishes, key))
            self._accrue()
            self._changed.notify_all()

    def _agree_on_rate(self) -> float:
        """Return the lowest rate of all processes; warn when one with another rate appears."""
        others = set(self._rates.values()) - {self.rate}
        limit = min({self.rate, *others})
        if others - self._other_rates:
            logger.warning(
                "limit %r has conflicting rates: %g per second here, %s in other processes; using %g",
                self.name,
                self.rate,
                ", ".join(f"{rate:g}" for rate in sorted(others)),
                limit,
            )
        self._other_rates = others
        return limit

    def _keys_failed(self, error: ClientError) -> None:
        if self._mirror is not None:
            level = self._mirror.end_level
            logger.log(level, "%r hears no more of other processes, and keeps its present share: %s", self, error)

    def _read(self, item: kv_pb2.KeyValue) -> tuple[float, float]:
        """Return what a process wants, and the rate that it was given."""
        try:
            record = json.loads(item.value)
            rate = number("rate", record.get("rate", self.rate), most=RATE_MAX)
            return min(self.rate, max(0.0, float(record["wants"]))), rate
        except (ValueError, KeyError, TypeError, AttributeError) as error:
            logger.warning("%r says nothing of what a process wants, it gets an equal share: %r", item.key, error)
            return self.rate, self.rate

    # being there

    async def _stay(self) -> None:
        """Keep this process's key there, and true."""
        retry = Retry(logger, self)
        while True:
            try:
                await self._tell()
            except ClientError as error:
                await retry.backoff(error)  # meanwhile the present share applies
                continue
            except RuntimeError:
                if not self._client._core.channel.closed:
                    raise
                logger.warning("%r ended with its client: close it before", self)
                return
            retry.reset()
            if self._demand.is_idle:
                await self._wanting.wait()
                continue
            try:
                async with asyncio.timeout(1):
                    await self._wanting.wait()
            except TimeoutError:
                self._demand.second_passed()

    async def _tell(self) -> None:
        """Write what this process wants, if the others do not know it, under a session that lives."""
        session = self._session
        if session is None or session.state is SessionState.LOST:
            self._told = ""
            if session is not None:
                await session.close()
            self._session = session = Session(self._client, ttl=self._ttl)
            session.add_listener(self._session_changed)
            await session.open()
        while (wish := json.dumps({"wants": self._demand.wanted, "rate": self.rate})) != self._told:
            await self._client.put(self._key, wish, lease=session)
            self._told = wish

    def _session_changed(self, state: SessionState) -> None:
        if state is SessionState.LOST:
            self._wanting.notify_all()

    async def open(self) -> Self:
        """Join. The first call does so too.

        Raises:
            ClientError: no server answered.
            RuntimeError: it was closed.
        """
        async with self._joining:
            if self._closed:
                raise RuntimeError(f"{self!r} is closed")
            if self._staying is None:
                self._mirror = Mirror(
                    self._client,
                    f"{RATE_LIMITS}{self.name}/".encode(),
                    on_change=self._keys_changed,
                    on_failed=self._keys_failed,
                    resumes=False,
                )
                try:
                    await self._mirror.start()
                    await self._tell()
                except BaseException:
                    await shielded(self._leave())
                    raise
                self._staying = asyncio.get_running_loop().create_task(self._stay(), name=f"recipes-limit {self.name}")
        return self

    async def close(self) -> None:
        """Leave: the others get this process's share. Those who still wait get a RuntimeError."""
        self._closed = True
        self._changed.notify_all()
        await shielded(self._leave())

    async def _leave(self) -> None:
        staying, self._staying = self._staying, None
        if staying is not None:
            staying.cancel()
            await asyncio.wait({staying})
        if self._mirror is not None:
            await self._mirror.close()
        session, self._session = self._session, None
        if session is not None:
            await session.close()

    def __repr__(self) -> str:
        return f"RateLimiter({self.name!r}, rate={self.rate:g})"
