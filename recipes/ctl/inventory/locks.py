"""The holders and waiters of locks, elections and the recipes built on them.

Each contender has a leased key, ``<name>/<lease hex>`` with an optional unique suffix. The lowest create revision holds
the lock (:mod:`recipes.locks.contender`). Such keys can be anywhere, and are recognized by containing their own lease
ID. The candidates of ``etcdctl elect`` and ``kvctl elect`` are indistinguishable from the contenders for a lock.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Sequence
from contextlib import aclosing
from dataclasses import dataclass

from kvserver.proto import kv_pb2, rpc_pb2
from kvserver.proto.conventions import EVERY_KEY
from recipes._runtime.denied_requests import IfPermitted
from recipes.client.client import Client
from recipes.client.key_ranges import to_bytes, to_text
from recipes.client.txn import Get
from recipes.client.types import KeyValue
from recipes.ctl.inventory.reading.access import read_permitted
from recipes.ctl.inventory.reading.key_classifier import RecipeKind, role_of
from recipes.ctl.inventory.reading.leases import LeaseTtl, lease_ttls
from recipes.ctl.inventory.reading.scanning import KeyRange, KeyScan, shared_bulk_prefix
from recipes.locks.keys import CONTENDER_PATTERN, queue_of

GETS_MAX = 100
"""Keys read per txn, below the limit of 128 operations."""

SCAN_KEYS_MAX = 10_000
"""After scanning this many keys, the search switches to querying leases."""

KEYS_PER_LEASE = 200
"""A scan reads about this many keys in the time of one lease request."""

_SHAPE = re.compile(rf"/{CONTENDER_PATTERN}\Z".encode())


@dataclass(frozen=True, slots=True)
class Contender:
    """A holder or a waiter.

    Attributes:
        key: The contender's key.
        value: The owner's name, or a candidate's proclaimed value.
        token: The key's create revision, which is a holder's fencing token.
        lease_id: The key's lease.
        life: The lease's TTL.
    """

    key: str
    value: str
    token: int
    lease_id: int
    life: LeaseTtl


@dataclass(frozen=True, slots=True)
class Queue:
    """The wait queue of a lock or an election.

    Attributes:
        name: The name of the lock or election.
        contenders: The contenders, oldest first; see :mod:`recipes.ctl.inventory.lock_holders`.
    """

    name: str
    contenders: tuple[Contender, ...]


async def queues(client: Client, prefix: str = "") -> list[Queue]:
    """Return the wait queues of all locks under a prefix that the user may read, except those inside other recipes."""

    async def find(span: KeyRange) -> list[bytes]:
        found, rest = await _scan(client, span, SCAN_KEYS_MAX)
        if rest is not None:
            leased = await _by_leases(client, rest)
            found += (await _scan(client, rest, math.inf))[0] if leased is None else leased
        return found

    keys = [key for key in await read_permitted(client, prefix, find) if not _is_internal(key)]
    return await read_queues(client, (key[len(client.namespace) :] for key in keys))


def _is_internal(key: bytes) -> bool:
    """Return whether another recipe owns a contender's key, as a queue owns its wait list."""
    role = role_of(to_text(key))
    return role is not None and role.kind is not RecipeKind.LOCK


async def _scan(client: Client, span: KeyRange, keys_max: float) -> tuple[list[bytes], KeyRange | None]:
    """Return the keys that may be contenders, and the range that was left unread. Backlogs are skipped."""
    found: list[bytes] = []
    scan = KeyScan(client, span)
    async with aclosing(scan.batches()) as batches:
        async for batch in batches:
            if skipped := shared_bulk_prefix(batch):
                scan.skip(skipped)
                continue
            found += (kv.key for kv in batch if _may_contend(kv))
            keys_max -= len(batch)
            if keys_max <= 0:
                return found, (batch[-1].key + b"\0", span[1])
    return found, None


def _may_contend(kv: kv_pb2.KeyValue) -> bool:
    """Return whether a key may be a lock's contender. If the server omits the lease, judge by the key's pattern."""
    return (queue_of(kv.key, kv.lease) if kv.lease else _SHAPE.search(kv.key)) is not None


async def _by_leases(client: Client, span: KeyRange) -> list[bytes] | None:
    """Find the contenders' keys in a range by querying each lease. Return None if denied or slower than a scan."""
    first, end = span

    async def keys_of(lease: int) -> list[bytes]:
        response = await client.rpc.lease.time_to_live(rpc_pb2.LeaseTimeToLiveRequest(ID=lease, keys=True))
        own = (key for key in response.keys if queue_of(key, lease) is not None)
        return [key for key in own if first <= key and (end == EVERY_KEY or key < end)]

    with IfPermitted():
        leases = await client.leases()
        keys = await client.rpc.kv.range(rpc_pb2.RangeRequest(key=first, range_end=end, count_only=True))
        if len(leases) * KEYS_PER_LEASE <= keys.count:
            return [key for lease in leases for key in await keys_of(lease)]
    return None


async def read_queues(client: Client, keys: Iterable[bytes]) -> list[Queue]:
    """Read contenders' keys and group them into wait queues."""
    wanted = list(keys)
    items: list[KeyValue] = []
    for start in range(0, len(wanted), GETS_MAX):
        result = await client.txn(then=[Get(key) for key in wanted[start : start + GETS_MAX]])
        found = (result.range(place).first for place in range(len(result.responses)))
        items += [item for item in found if item is not None and _is_contender(item)]
    return await _queues(client, items)


def _is_contender(item: KeyValue) -> bool:
    return bool(item.lease_id) and queue_of(item.raw_key, item.lease_id) is not None


async def _queues(client: Client, items: Sequence[KeyValue]) -> list[Queue]:
    lives = await lease_ttls(client, (item.lease_id for item in items))
    found: dict[str, list[Contender]] = {}
    for item in sorted(items, key=lambda item: item.create_revision):
        contender = Contender(
            item.key,
            item.value.decode(errors="replace"),
            item.create_revision,
            item.lease_id,
            lives[item.lease_id],
        )
        found.setdefault(item.key.rpartition("/")[0], []).append(contender)
    return [Queue(name, tuple(found[name])) for name in sorted(found, key=to_bytes)]
