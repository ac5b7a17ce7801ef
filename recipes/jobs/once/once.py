"""Work that is to be done once, however many processes want to do it: a migration, a first setup.

Keys, below ``once/<name>/``: ``record``, JSON that says who began the work, how far it came and with what result;
``lock/..``, the lock under which the work is done (:mod:`recipes.locks.lock`).

The record is written before the work begins. So when the process dies half-way no other process begins the work a
second time by itself: the others are told (:class:`~recipes.errors.UnfinishedError`), and somebody decides. Work that
may be begun again says ``retry=True``; what such work writes belongs under the lock's guard. ::

    no record --(begin)--> begun --(body ends)--> done --(keep= seconds, or reset)--> no record
                           begun --(exception, death)--> unfinished --(retry=True, or reset)--> begun again
"""

from __future__ import annotations

import json
import logging
import secrets
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import timedelta
from types import TracebackType

from recipes._base.arguments import default_owner, plain_name
from recipes._core.expiry import Expiry
from recipes.client.cancellation import closing, opening
from recipes.client.client import Client
from recipes.client.idempotent_writes import shielded
from recipes.client.retry import is_outage
from recipes.client.session import Attempts
from recipes.client.txn import Delete, ModRevision, Put
from recipes.client.types import KeyValue
from recipes.errors import (
    ClientError,
    SessionLostError,
    UnfinishedError,
    may_have_written,
)
from recipes.jobs.once.keys import LOCK, ONCE, RECORD
from recipes.locks.lock import HeldLock, Lock

logger = logging.getLogger("recipes.once")

STATES = ("begun", "failed", "done")


@dataclass(frozen=True, slots=True)
class Record:
    """What is known of the work.

    Attributes:
        state: ``begun``, ``failed`` or ``done``.
        owner: Who began it.
        attempt: Unique for each beginning.
        text: The result, or what went wrong.
        mod_revision: That of the record's key, 0 when there is none.
    """

    state: str = ""
    owner: str = ""
    attempt: str = ""
    text: str = ""
    mod_revision: int = 0

    def encode(self) -> str:
        return json.dumps({"state": self.state, "owner": self.owner, "attempt": self.attempt, "text": self.text})

    @classmethod
    def decode(cls, item: KeyValue | None) -> Record:
        if item is None:
            return cls()
        try:
            record = json.loads(item.value)
            texts = [str(record[name]) for name in ("state", "owner", "attempt", "text")]
        except (ValueError, KeyError, TypeError) as error:
            raise ValueError(f"{item.key!r} is no record of Once: {error!r}; delete it to begin anew") from error
        if texts[0] not in STATES:
            raise ValueError(f"{item.key!r} has the state {texts[0]!r}, which is none of {', '.join(STATES)}")
        return cls(texts[0], texts[1], texts[2], texts[3], item.mod_revision)


class NotBegunError(Exception):
    """Raised by a body that has done nothing of the work, so that the record is put back as it was."""


class Once:
    """Work that one process does, once; the others wait for it and get its result.

    Args:
        client: The client.
        name: The work's name, without slashes.
        ttl: Seconds after which the others notice that the process that does the work died.
        retry: Begin the work again when it failed or its process died.
        timeout: Seconds that ``async with`` waits for another process to finish; for ever when None.
        keep: Seconds, at least, that the work counts as done; afterwards it may be done once more. For ever when None.

    Attributes:
        mine: Whether this process is the one that does the work; valid within the body.

    ::

        async with Once(kv, "migration-42") as once:
            if once.mine:
                await migrate()
                once.set_result("3 tables")
        print(once.result)
    """

    def __init__(
        self,
        client: Client,
        name: str,
        *,
        ttl: int | timedelta = 10,
        retry: bool = False,
        timeout: float | timedelta | None = None,
        keep: float | timedelta | None = None,
    ) -> None:
        self.name = plain_name("work", name)
        self.mine = False
        self._client = client
        self._key = f"{ONCE}{name}{RECORD}"
        self._lock = Lock(client, f"{ONCE}{name}{LOCK}", ttl=ttl, timeout=timeout)
        self._retry = retry
        self._done = Expiry(client, keep)
        self._record = Record()
        self._before: KeyValue | None = None

    @property
    def held(self) -> HeldLock | None:
        """The lock under which the work is done, with its ``guard()``; None when another process did it."""
        return self._lock.held

    @property
    def result(self) -> str:
        """The result that the process which did the work has set."""
        return self._record.text

    def set_result(self, result: str) -> None:
        """Set the result that the others get; it is stored when the body ends.

        Raises:
            RuntimeError: another process does the work.
        """
        if not self.mine:
            raise RuntimeError(f"{self.name!r} was done by another process: look at once.mine first")
        self._record = self._next("begun", result)

    async def is_done(self, *, timeout: float | timedelta | None = None) -> bool:
        """Return whether the work is done."""
        return Record.decode(await self._client.get(self._key, timeout=timeout)).state == "done"

    async def reset(self, *, timeout: float | timedelta | None = None) -> None:
        """Forget that the work was begun or done: it may be done once more."""
        await self._client.delete(self._key, timeout=timeout)

    def _next(self, state: str, text: str) -> Record:
        record = self._record
        return Record(state, record.owner, record.attempt, text, record.mod_revision)

    async def _try_to_begin(self) -> bool:
        try:
            return await self._begin()
        except BaseException:
            await shielded(self._take_back())
            raise

    async def _begin(self) -> bool:
        """Return whether the work is to be done now, and by this process; the lock is held."""
        item = await self._client.get(self._key)
        record = Record.decode(item)
        if record.state == "done":
            self._record = record
            return False
        if record.state and not self._retry:
            reason = f"failed: {record.text}" if record.state == "failed" else "its process died or lost its session"
            raise UnfinishedError(
                f"{self.name!r} was begun by {record.owner} and not finished ({reason}); see what it left behind, then "
                "call reset(), or allow it to be repeated with retry=True"
            )
        self._before = item
        self._record = Record("begun", default_owner(), secrets.token_hex(6), "", record.mod_revision)
        await shielded(self._write(self._record))  # so that it can be taken back
        return True

    async def _write(self, record: Record) -> None:
        """Store the record, once, while the lock is held."""
        held = self._lock.held
        assert held is not None, "only the holder writes"
        put = Put(self._key, record.encode())
        if record.state == "done":
            await self._done.write([put], lambda lasting: self._commit(held, record, lasting))
        else:
            await self._commit(held, record, [put])

    async def _commit(self, held: HeldLock, record: Record, then: Sequence[Put]) -> None:
        attempts = Attempts(held.session, repr(self.name))
        while True:
            held.check()
            refusal: ClientError | None = None
            failure: ClientError | None = None
            try:
                try:
                    result = await self._client.txn(
                        when=[held.guard(), ModRevision(self._key) == record.mod_revision],
                        then=then,
                        timeout=attempts.timeout,
                    )
                    revision = result.revision if result.succeeded else 0
                except ClientError as error:
                    if not may_have_written(error):
                        raise
                    refusal, revision = error, 0
                if not revision:
                    stored = Record.decode(await self._client.get(self._key, timeout=attempts.timeout))
                    if (stored.attempt, stored.state) == (record.attempt, record.state):
                        revision = stored.mod_revision  # an earlier attempt did it
                    elif stored.mod_revision != record.mod_revision:
                        raise SessionLostError(f"{self.name!r} was taken over by {stored.owner or 'somebody'}")
                    elif refusal is not None:
                        raise refusal
            except ClientError as error:
                if not is_outage(error):
                    raise
                failure = error
            if revision:
                self._record = Record(record.state, record.owner, record.attempt, record.text, revision)
                return
            await attempts.backoff(failure)

    async def _take_back(self) -> None:
        """Undo a beginning that came to nothing: the body will not run, so nobody is to think that it did."""
        attempt = self._record.attempt
        if not attempt:
            return
        try:
            stored = Record.decode(await self._client.get(self._key))
            if stored.attempt == attempt:
                before = Delete(self._key) if self._before is None else Put(self._key, self._before.value)
                await self._client.txn(when=[ModRevision(self._key) == stored.mod_revision], then=[before])
        except ClientError as error:
            logger.warning("%r was not begun, but its record may say so: %s", self.name, error)

    async def __aenter__(self) -> Once:
        self._record = Record.decode(await self._client.get(self._key))
        if self._record.state == "done":
            return self
        self._record = Record()
        await self._lock.__aenter__()
        try:
            self.mine = await opening(self._client, self._try_to_begin(), lambda _: self._take_back())
        except BaseException as error:
            await self._lock.__aexit__(type(error), error, error.__traceback__)
            raise
        if not self.mine:
            await self._lock.release()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if not self.mine:
            return
        self.mine = False
        try:
            if error is None:
                await opening(self._client, shielded(self._write(self._next("done", self._record.text))))
            elif isinstance(error, NotBegunError):
                await closing(self._client, self._take_back())
            else:
                failed = self._next("failed", f"{type(error).__name__}: {error}")
                await closing(self._client, self._write(failed))
        except (SessionLostError, ClientError) as late:
            if error is None:
                raise
            logger.info("%r failed, which could not be recorded: %s", self.name, late)
        finally:
            await self._lock.__aexit__(kind, error, traceback)

    def __repr__(self) -> str:
        return f"Once({self.name!r})"
