"""Who holds and who waits: locks, elections, and everything that is made like them.

Each contender has a leased key, ``<name>/<lease hex>`` with or without a unique part behind; the first by create
revision holds (:mod:`recipes._parts.contender`). Such keys are recognised by naming their own lease, wherever they are.
What tells a lock from an election is only what people call it.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from recipes.client.client import Client
from recipes.client.keys import to_bytes
from recipes.client.txn import Get
from recipes.client.types import KeyValue
from recipes.inventory.leases import LeaseLife, lives_of

GETS_MAX = 100
"""Keys read with one txn, below its limit of 128 operations."""


@dataclass(frozen=True, slots=True)
class Contender:
    """Somebody who holds or waits.

    Attributes:
        key: Their key.
        value: Who they say they are; for a candidate, what it proclaims.
        token: The create revision of the key, the fencing token of who holds.
        lease_id: What keeps the key.
        life: How long it does.
    """

    key: str
    value: str
    token: int
    lease_id: int
    life: LeaseLife


@dataclass(frozen=True, slots=True)
class Queue:
    """Those who want the same thing, in their order: the first holds, or leads.

    Attributes:
        name: What they want.
        contenders: Who.
    """

    name: str
    contenders: tuple[Contender, ...]


def queue_of(key: bytes, lease: int) -> bytes | None:
    """Return the name that a contender's key stands for, None for any other leased key.

    >>> queue_of(b"jobs/nightly/1f2e-a9", 0x1F2E), queue_of(b"services/web/1", 0x1F2E)
    (b'jobs/nightly', None)
    """
    name, slash, last = key.rpartition(b"/")
    return name if slash and last.partition(b"-")[0] == b"%x" % lease else None


async def queues(client: Client, prefix: str = "") -> list[Queue]:
    """Return who holds and who waits, for everything below a prefix."""
    return await _queues(client, [item async for item in client.scan(prefix) if _is_contender(item)])


async def read_queues(client: Client, keys: Iterable[bytes]) -> list[Queue]:
    """Return the queues of some contenders' keys."""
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
    lives = await lives_of(client, (item.lease_id for item in items))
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
