"""One instance of a service, kept registered: a leased record that stays as long as its process does.

A registration is a wish that a task keeps true: whatever happened (the session was lost, somebody deleted or
overwrote the key, the record was updated), the task makes a session if there is none and puts the *current* record.
Updates are puts, never delete and create, so nobody who follows sees a gap.

What the console writes into the record as a wish, "take no more calls" say, is taken over: it holds until it is taken
back, or until the process ends.

With a health check the record is there only while the check passes: when it has failed for good the session is ended,
which takes the record out at once, and when it passes again the instance is registered anew. The session is then
renewed on the application's loop, so a process that hangs falls out too.

A registration belongs to the process that opened it. A forked child has none until the program registers there: the
record, its key and its lease stay the parent's.

How the record is written is :mod:`recipes.formats`; finding instances is :mod:`recipes.discovery.discovery`.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
import warnings
from collections.abc import Generator, Mapping, Sequence
from dataclasses import replace
from datetime import timedelta
from enum import StrEnum
from types import MappingProxyType
from typing import Self

from kvserver.proto import kv_pb2
from recipes._base.arguments import TimeLimit
from recipes._base.instance import Instance, Status
from recipes._base.lifecycle import Condition, Openable
from recipes.client.cancellation import closing, opening
from recipes.client.client import Client
from recipes.client.forking import Origin, keep, tell_after_fork
from recipes.client.key_ranges import to_bytes
from recipes.client.lease_clock import SessionState
from recipes.client.retry import Retry
from recipes.client.session import Session
from recipes.client.txn import Delete, Lease, Operation, Put
from recipes.client.watch import Subscription, WatchSink, WatchSpec
from recipes.discovery.health_check import CHECK_FAILURES, Check, HealthCheck
from recipes.errors import ClientError, LeaseNotFoundError
from recipes.formats import Format, Native, SkyDns

logger = logging.getLogger("recipes.registration")

ID_BYTES = 8
"""Random bytes in the id of an instance that was given none."""


class RegistrationState(StrEnum):
    """Whether others can find the instance."""

    NOT_OPEN = "not open"
    """Nothing was done yet: a registration works between ``open()`` and ``close()``."""
    PENDING = "pending"
    """It registers as soon as a server can be reached and the health check passes."""
    REGISTERED = "registered"
    CLOSED = "closed"


class Registration(Openable):
    """One instance, kept registered until closed; made by ``Registry.register``.

    Attributes:
        registrations: How many times the record was written.
    """

    _state = RegistrationState.CLOSED  # until the constructor is through: nobody is told of one that was refused

    def __init__(
        self,
        client: Client,
        instance: Instance,
        ttl: int,
        format: Format,
        check: Check | None,
        check_interval: float,
        *,
        wait: bool = True,
        drain: float = 0.0,
        has_random_id: bool = False,
        check_failures: int = CHECK_FAILURES,
    ) -> None:
        self._client = client
        self._instance = instance
        self._wish: Status | None = None
        self._format = format
        self._ttl = ttl
        self._wait = wait
        self._drain = drain
        self._check = (
            None
            if check is None
            else HealthCheck(check, check_interval, f"registration of {instance}", self._touch, check_failures)
        )
        format.encode(instance, ttl)  # what the format cannot say is refused here, not later
        self._key = self._key_of(instance)
        self._has_random_id = has_random_id
        self._origin: Origin | None = None
        self._session: Session | None = None
        self._subscription: Subscription | None = None
        self._put_revision = 0
        self._stored: Instance | None = None
        self._task: asyncio.Task[None] | None = None
        self._checking: asyncio.Task[None] | None = None
        self._wishes = Condition()
        self._dirty = False
        self._leaving = False
        self._condition = Condition()
        self.registrations = 0
        self._state = RegistrationState.NOT_OPEN
        tell_after_fork(self)

    def _key_of(self, instance: Instance) -> bytes:
        return to_bytes(self._format.prefix(instance.service) + instance.id)

    def after_fork(self) -> None:
        """Have nothing in a forked child: the record is the parent's. One that was not opened can be opened there."""
        keep((self._session, self._subscription, self._task, self._checking))
        self._session = self._subscription = self._task = self._checking = None
        if self._origin is None and self._has_random_id:  # or all children would register the same one
            self._instance = replace(self._instance, id=secrets.token_hex(ID_BYTES))
            self._key = self._key_of(self._instance)

    @property
    def instance(self) -> Instance:
        """The record as it is meant to be, with what was asked of the instance from outside."""
        if self._wish is None:
            return self._instance
        return replace(self._instance, status=self._instance.status.at_most(self._wish), wish=self._wish)

    @property
    def state(self) -> RegistrationState:
        """Whether others can find the instance, as far as this process knows."""
        if self._origin is not None and self._origin.is_parent:
            return RegistrationState.CLOSED
        if self._state is RegistrationState.PENDING and self._is_true():
            return RegistrationState.REGISTERED
        return self._state

    @property
    def session(self) -> Session | None:
        """The session that keeps the record now, None between two and while the health check fails."""
        return self._session

    @property
    def healthy(self) -> bool:
        """Whether the health check lets the instance be registered; true when there is none."""
        return self._check is None or self._check.healthy

    async def update(
        self,
        *,
        address: str | None = None,
        metadata: Mapping[str, str] | None = None,
        weight: float | None = None,
        tags: Sequence[str] | None = None,
        version: str | None = None,
        status: Status | str | None = None,
        timeout: float | timedelta | None = None,
    ) -> None:
        """Change parts of the record, and wait until it is stored.

        Args:
            address: A new address; likewise the others.
            timeout: Seconds to wait; for ever when None. The change stays wished for when they pass.

        Raises:
            TimeoutError: the servers could not be told in time.
            ForkedError: the registration was opened before a fork.
        """
        self._check_process()
        instance = self._instance
        changed = replace(
            instance,
            address=instance.address if address is None else address,
            metadata=instance.metadata if metadata is None else MappingProxyType(dict(metadata)),
            weight=instance.weight if weight is None else weight,
            tags=instance.tags if tags is None else tuple(tags),
            version=instance.version if version is None else version,
            status=instance.status if status is None else Status(status),
        )
        self._format.encode(changed, self._ttl)
        self._instance = changed
        self._touch()
        await self.registered(timeout=timeout)

    async def registered(self, *, timeout: float | timedelta | None = None) -> None:
        """Wait until the current record is stored under a live session.

        Raises:
            TimeoutError: it was not in time.
            ForkedError: the registration was opened before a fork.
        """
        self._check_process()
        async with TimeLimit(timeout, lambda time: f"{self!r} was not stored in {time}"):
            while not self._is_true():
                if self._task is None or self._task.done():
                    raise RuntimeError("the registration is not open: enter it as a context manager, or call open()")
                await self._condition.wait()

    def _check_process(self) -> None:
        if self._origin is not None:
            self._origin.check(f"the registration of {self._instance}")

    def _is_true(self) -> bool:
        session = self._session
        return (
            self.healthy
            and not self._dirty
            and session is not None
            and session.state is not SessionState.LOST
            and self._stored is self._instance
        )

    # keeping it true

    async def _keep(self) -> None:
        retry = Retry(logger, f"registration of {self._instance}", level=logging.WARNING)
        while self._state is RegistrationState.PENDING:
            if self._is_true() or (not self.healthy and self._session is None):
                retry.reset()
                await self._wishes.wait()
                continue
            try:
                if self.healthy:
                    await self._store()
                else:
                    await self._withdraw()
            except LeaseNotFoundError as error:
                logger.info("registration of %s: %s; taking a new lease", self._instance, error)
                await retry.backoff()
            except (ClientError, OSError) as error:
                await retry.backoff(error)
            except Exception:  # a closed client, or a defect: those who wait must not wait for ever
                if self._client._core.channel.closed:
                    logger.warning("registration of %s ended with its client: close it before", self._instance)
                else:
                    logger.exception("registration of %s is not kept any more", self._instance)
                asyncio.get_running_loop().call_soon(self._condition.notify_all)
                return

    async def _store(self) -> None:
        """Make a session if there is none, put the current record, follow the key."""
        session = self._session
        if session is None or session.state is SessionState.LOST:
            self._unfollow()
            if session is not None:
                self._session = None
                logger.info("registration of %s: %s", self._instance, session.lost_error())
                await session.close()
            session = Session(self._client, ttl=self._ttl, tied_to_loop=self._check is not None)
            session.add_listener(self._session_changed)
            await session.open()
            self._session = session
        instance = self._instance
        self._dirty = False
        # Repeating this put after an unknown outcome is right: it writes what is meant to be there now, and the watch
        # below sees any late arrival of an earlier one.
        try:
            revision = await self._write(self.instance, session)
        except BaseException as error:
            self._dirty = True
            if isinstance(error, LeaseNotFoundError):
                session.probe()
            raise
        self._put_revision = revision
        self.registrations += 1
        if self._subscription is None or self._subscription.closed:
            spec = WatchSpec(self._client.namespace + self._key)
            self._subscription = self._client._core.watches.add(spec, _Sink(self), start_revision=revision + 1)
        self._stored = instance
        self._condition.notify_all()

    async def _write(self, instance: Instance, session: Session) -> int:
        """Put the record, or delete it where the format has none for this status; return the revision."""
        value = self._format.encode(instance, self._ttl)
        if value is None:
            then: list[Operation] = [Delete(self._key)]
        else:
            then = [Put(self._key, value, lease=session)]
        if isinstance(self._format, SkyDns):
            name, text = self._format.encode_text(instance, self._ttl)
            key = self._format.prefix(instance.service) + name
            then.append(Delete(key) if text is None else Put(key, text, lease=session))
        when = [Lease(self._key) == session.lease_id] if value is None else []
        return (await self._client.txn(when=when, then=then)).revision

    async def _withdraw(self) -> None:
        """End the session, and the record with it, until the health check passes again."""
        self._unfollow()
        session, self._session = self._session, None
        if session is not None:
            await session.close()

    def _touch(self) -> None:
        self._dirty = True
        self._wishes.notify_all()

    def _session_changed(self, state: SessionState) -> None:
        if state is SessionState.LOST and self._state is RegistrationState.PENDING:
            self._touch()

    def _unfollow(self) -> None:
        subscription, self._subscription = self._subscription, None
        if subscription is not None:
            subscription.close()

    # what the watch tells

    def _key_changed(self, last: kv_pb2.Event) -> None:
        session = self._session
        stored = self._stored
        if last.kv.mod_revision <= self._put_revision or session is None or stored is None:
            return
        if last.type == kv_pb2.Event.DELETE:
            if self._format.encode(stored, self._ttl) is None:
                return
            logger.info("registration of %s: somebody deleted it; putting it again", self._instance)
            self._touch()
        elif last.kv.lease not in (0, session.lease_id):
            # Two that overwrite each other in turn would help nobody. When the other one goes, its deletion is seen.
            # The workers of one port mean to share a record, and write the same.
            is_shared = last.kv.value == self._format.encode(self._instance, self._ttl)
            logger.log(
                logging.INFO if is_shared else logging.WARNING,
                "registration of %s: another process registered the same id; leaving it the record",
                self._instance,
            )
        elif last.kv.lease == 0 or last.kv.value != self._format.encode(self.instance, self._ttl):
            wish = self._wish_in(last.kv.value)
            if wish is None:
                logger.info("registration of %s: somebody changed it; putting it again", self._instance)
            else:
                logger.info("registration of %s: somebody asked for the status %s", self._instance, wish)
                self._wish = None if wish is Status.UP else wish
            self._touch()

    def _wish_in(self, value: bytes) -> Status | None:
        """Return what somebody asks for who changed the record, None if it is nothing that can be understood."""
        if not isinstance(self._format, Native):
            return None
        try:
            return self._format.decode(self._instance.service, self._instance.id, value).wish
        except ValueError:
            return None

    def _watch_ended(self) -> None:
        if self._state is RegistrationState.PENDING:
            self._touch()  # compacted: put again, and watch from there

    # life

    async def open(self, *, timeout: float | timedelta | None = None) -> Self:
        """Register, and wait until the record is stored.

        With a health check that does not pass yet, or with ``wait=False``, return before: :meth:`registered` waits.

        Args:
            timeout: Seconds to wait; for ever when None.

        Raises:
            TimeoutError: it was not in time; nothing is left behind.
            ClientError: the servers refused, or none could be reached.
        """
        self._check_process()
        if self._state is not RegistrationState.NOT_OPEN:
            raise RuntimeError("a registration is opened once: make a new one")
        self._state = RegistrationState.PENDING
        self._origin = Origin()
        async with TimeLimit(timeout, lambda time: f"{self!r} was not stored in {time}"):
            await opening(self._client, self._begin(), lambda _: self._end())
        return self

    async def _begin(self) -> None:
        try:
            if self._wait:
                if self._check is not None:
                    await self._check.ask_first()
                if self.healthy:
                    await self._store()
        except BaseException:
            await self._end()
            raise
        loop = asyncio.get_running_loop()
        self._task = loop.create_task(self._keep(), name=f"recipes-register {self._instance}")
        if self._check is not None:
            self._checking = loop.create_task(self._check.run())

    def __await__(self) -> Generator[object, None, Self]:
        """``await registry.register(...)`` opens it."""
        return self.open().__await__()

    async def close(self) -> None:
        """Take the record out, after marking it as draining for the time given as ``drain``.

        A cancellation ends the draining, and then the record goes. While no server can be reached this takes no longer
        than the client's timeout, and the record ends with its lease. In a forked child this does nothing: the record
        is the parent's.
        """
        if self._state is RegistrationState.CLOSED or (self._origin is not None and self._origin.is_parent):
            return
        if self._leaving:
            return
        self._leaving = True
        try:
            if self._drain and self._is_true():
                await self._announce_end()
        finally:
            await closing(self._client, self._end())

    async def _announce_end(self) -> None:
        """Be marked as draining, for so long that no client chooses the instance any more."""
        self._instance = replace(self._instance, status=Status.DRAINING)
        self._touch()
        try:
            async with asyncio.timeout(self._drain):
                await self.registered()
                await asyncio.sleep(self._drain)
        except TimeoutError:
            pass
        except RuntimeError as error:  # the client was closed before
            logger.info("registration of %s: %s", self._instance, error)

    async def _end(self) -> None:
        self._state = RegistrationState.CLOSED
        self._unfollow()
        if self._check is not None:
            self._check.stop()
        tasks = {task for task in (self._task, self._checking) if task is not None}
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)
        session, self._session = self._session, None
        if session is not None:
            # Ending the lease deletes the key if it is still ours: another process may have taken over the id.
            await session.close()

    def __del__(self) -> None:
        if self._state is RegistrationState.NOT_OPEN:
            warnings.warn(
                f"{self!r} was dropped without being opened, so nothing was registered: enter it with 'with' or "
                "'async with', or call open()",
                RuntimeWarning,
                stacklevel=2,
            )

    def __repr__(self) -> str:
        state = self.state
        detail = self._instance.status.value if state is RegistrationState.REGISTERED else state.value
        return f"Registration({self._instance}, {detail})"


class _Sink(WatchSink):
    """The watch of a registration's key."""

    __slots__ = ("_registration",)

    def __init__(self, registration: Registration) -> None:
        self._registration = registration

    def on_events(self, events: Sequence[kv_pb2.Event]) -> None:
        self._registration._key_changed(events[-1])

    def on_failed(self, error: ClientError) -> None:
        self._registration._watch_ended()
