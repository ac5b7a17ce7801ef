"""``put(ttl=, if_absent=)``: keys that expire on shared leases, and a create that recognizes its own write.

A create whose response is lost is never resent. The first attempt could still arrive after the key has been deleted,
and create it again. Fencing that attempt would take a key of the library's among the application's own.

The client reads the key instead. Its value cannot show who put it, since competing clients often put the same
one. So creates use leases that only this client knows, and the key is the call's own if it was created

- on such a lease;
- after every create that this client has completed before the call.

For that, the client runs one create per key at a time, and changes its leases when a create ends without an outcome.
A key without ``ttl`` has no such mark: its outcome stays unknown.
"""

from __future__ import annotations

import asyncio
import math
import secrets
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from datetime import timedelta
from typing import TYPE_CHECKING, Protocol
from weakref import WeakKeyDictionary, WeakValueDictionary

from kvserver.proto import rpc_pb2
from recipes._base.arguments import duration, in_seconds
from recipes._base.loggers import get_logger
from recipes.client.event_loops.loop_bypass import to_loop
from recipes.client.key_ranges import to_bytes
from recipes.client.lease_clock import now
from recipes.client.retry import Retry
from recipes.client.shared_lease import KEEP_SECONDS_MAX, LeaseClient, SharedLease
from recipes.client.txn import Compare, CreateRevision, Operation, Put
from recipes.client.types import KeyValue, PutResult, TxnResult, lease_id_of
from recipes.errors import (
    ClientError,
    DeadlineExceededError,
    OutcomeUnknownError,
    UnavailableError,
    is_outage,
    may_have_written,
)

if TYPE_CHECKING:
    from recipes.client.core import Core

logger = get_logger(__name__)

TTL_BITS = 6
"""A TTL is rounded up to this many significant bits, or by at most 3.2%, so that computed TTLs share leases too."""


class PutClient(LeaseClient, Protocol):
    """The part of a client that is needed here."""

    async def get(self, key: str | bytes, *, revision: int, timeout: float) -> KeyValue | None: ...

    async def txn(
        self, when: Sequence[Compare], then: Sequence[Operation], otherwise: Sequence[Operation], *, timeout: float
    ) -> TxnResult: ...


def rounded_ttl(seconds: float) -> int:
    """Return the TTL whose leases a key uses.

    >>> rounded_ttl(0.5), rounded_ttl(60), rounded_ttl(3590), rounded_ttl(3600)
    (1, 60, 3648, 3648)
    """
    whole = math.ceil(seconds)
    step = 1 << max(0, whole.bit_length() - TTL_BITS)
    return math.ceil(whole / step) * step


@dataclass(slots=True)
class _Creates:
    """What one client knows about its own creates.

    Attributes:
        scope: Selects the client's private leases.
        revision: That of its latest create.
        turns: A lock for each key that is being created.
    """

    scope: str = field(default_factory=secrets.token_hex)
    revision: int = 0
    turns: WeakValueDictionary[bytes, asyncio.Lock] = field(default_factory=WeakValueDictionary)
    loop: asyncio.AbstractEventLoop = field(default_factory=asyncio.get_running_loop)


_creates: WeakKeyDictionary[Core, _Creates] = WeakKeyDictionary()


def _creates_of(core: Core) -> _Creates:
    creates = _creates.get(core)
    if creates is None or creates.loop is not asyncio.get_running_loop():  # a forked child has another loop
        creates = _Creates()
        _creates[core] = creates
    return creates


async def put_with_options(
    client: PutClient, put: Put, *, ttl: float | timedelta | None, if_absent: bool, timeout: float | timedelta | None
) -> PutResult | None:
    """Run a put that has a TTL or is conditional; see :meth:`recipes.Client.put`."""
    if ttl is not None:
        if put.lease is not None:
            raise ValueError("pass either ttl or lease: a key has one lease, and ttl chooses it")
        ttl = rounded_ttl(duration("ttl", ttl, most=KEEP_SECONDS_MAX))
    await to_loop()
    seconds = client._core.config.timeout_seconds if timeout is None else in_seconds(timeout)
    call = _PutCall(client, put, ttl, seconds)
    return await (call.create() if if_absent else call.overwrite())


class _PutCall:
    """One call, with all its attempts."""

    def __init__(self, client: PutClient, put: Put, ttl: float | None, seconds: float) -> None:
        self._client = client
        self._put = put
        self._ttl = ttl
        self._retry = Retry(logger, f"put of {put.key!r}", on=is_outage, seconds=seconds)
        self._deadline = now() + seconds
        self._lease_id = 0  # of the latest attempt
        self._may_have_written = False

    @property
    def _timeout(self) -> float:
        return max(0.05, self._deadline - now())

    async def overwrite(self) -> PutResult:
        """Put the key. A retry could undo a later write of another client, so a lost response is an error."""
        return _put_result(await self._commit([], scope=""))

    async def create(self) -> PutResult | None:
        """Put the key unless it exists."""
        creates = _creates_of(self._client._core)
        turn = creates.turns.setdefault(self._client.namespace + to_bytes(self._put.key), asyncio.Lock())
        try:
            async with asyncio.timeout(self._timeout):
                await turn.acquire()
        except TimeoutError:
            raise DeadlineExceededError("the write was not sent: another put of this key is still in flight") from None
        try:
            result = await self._create(creates.scope, after=creates.revision)
        except BaseException:
            if self._may_have_written:
                creates.scope = secrets.token_hex()  # a later call must not take this call's key for its own
            raise
        finally:
            turn.release()
        if result is not None:
            creates.revision = max(creates.revision, result.revision)
        return result

    async def _create(self, scope: str, *, after: int) -> PutResult | None:
        absent = CreateRevision(self._put.key) == 0
        while True:
            try:
                result = await self._commit([absent], scope)
            except OutcomeUnknownError as doubt:
                return await self._confirm(doubt, after=after)
            except ClientError as error:
                await self._retry.after(error)
                if self._retry.remaining <= 0:
                    raise
            else:
                return _put_result(result) if result.succeeded else None

    async def _confirm(self, doubt: OutcomeUnknownError, *, after: int) -> PutResult:
        """Return the result of an attempt whose response was lost. Raise ``doubt`` unless it has created the key."""
        if self._ttl is None:
            raise doubt
        try:
            created = await self._retry.call(self._first_version)
        except ClientError as error:
            raise doubt from error
        if created is None or created.create_revision <= after:
            raise doubt
        if created.value != self._put.value or created.lease_id != self._lease_id:
            raise doubt
        header = rpc_pb2.ResponseHeader(revision=created.create_revision)
        return PutResult(rpc_pb2.PutResponse(header=header), 0)

    async def _first_version(self) -> KeyValue | None:
        """Return the key as it was created, if it exists."""
        item = await self._client.get(self._put.key, revision=0, timeout=self._timeout)
        if item is None or item.version == 1:
            return item
        return await self._client.get(self._put.key, revision=item.create_revision, timeout=self._timeout)

    async def _commit(self, when: Sequence[Compare], scope: str) -> TxnResult:
        """Send the put, and again with another lease if the shared one is unusable."""
        if self._ttl is None:
            return await self._send(when, self._put)
        shared = SharedLease(self._client, self._ttl, scope)
        while True:
            lease_id = await self._lease(shared)
            try:
                return await self._send(when, replace(self._put, lease=lease_id))
            except ClientError as error:
                if not await shared.replace(lease_id, error):
                    raise

    async def _lease(self, shared: SharedLease) -> int:
        try:
            return await self._retry.call(lambda: shared.get_within(self._timeout))
        except OutcomeUnknownError as error:  # that of the grant, which must not be taken for the put's
            raise UnavailableError(f"no lease was granted: {error.message}") from error

    async def _send(self, when: Sequence[Compare], put: Put) -> TxnResult:
        self._lease_id = lease_id_of(put.lease)
        self._may_have_written = True
        try:
            return await self._client.txn(when, [put], [], timeout=self._timeout)
        except ClientError as error:
            self._may_have_written = may_have_written(error)
            raise


def _put_result(result: TxnResult) -> PutResult:
    [response] = result.responses
    assert isinstance(response, PutResult)
    return response
