"""Which contenders hold a lock, by the rules of :mod:`recipes.locks.wait_rules`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate

from recipes.client.client import Client
from recipes.client.txn import Get
from recipes.ctl.inventory.locks import GETS_MAX, Contender, Queue
from recipes.locks.keys import CANDIDATE_SUFFIX, PERMITS, READERS, SIZE, WRITERS, limit_in

_KINDS = {READERS: "read-write lock", WRITERS: "read-write lock", PERMITS: "semaphore"}


@dataclass(frozen=True, slots=True)
class LockState:
    """The holders and waiters of a lock.

    Attributes:
        name: The lock's name.
        kind: ``lock`` (which includes elections), ``read-write lock`` or ``semaphore``.
        holders: The holders. There are none while lock ``a`` waits for lock ``a/b``.
        waiters: The waiters, in queue order.
    """

    name: str
    kind: str
    holders: tuple[Contender, ...]
    waiters: tuple[Contender, ...]


async def lock_states(client: Client, queues: Sequence[Queue]) -> list[LockState]:
    """Group wait queues by lock, and separate the holders from the waiters."""
    holders = _holders(queues, await _stored_sizes(client, queues))
    by_name: dict[str, list[Queue]] = {}
    for queue in queues:
        by_name.setdefault(split_name(queue.name)[0], []).append(queue)
    states = []
    for name, parts in by_name.items():
        contenders = sorted((one for part in parts for one in part.contenders), key=lambda one: one.token)
        holding = tuple(one for one in contenders if one.key in holders)
        waiting = tuple(one for one in contenders if one.key not in holders)
        states.append(LockState(name, _KINDS.get(split_name(parts[-1].name)[1], "lock"), holding, waiting))
    return states


def split_name(queue: str) -> tuple[str, str]:
    """Return the lock that a wait queue belongs to, and which of its queues that is.

    >>> split_name("db/read"), split_name("jobs/nightly"), split_name("read")
    (('db', 'read'), ('jobs/nightly', ''), ('read', ''))
    """
    name, _, side = queue.rpartition("/")
    return (name, side) if name and side in _KINDS else (queue, "")


async def _stored_sizes(client: Client, queues: Sequence[Queue]) -> dict[str, int]:
    names = [name for name, side in (split_name(queue.name) for queue in queues) if side == PERMITS]
    sizes = {}
    for start in range(0, len(names), GETS_MAX):
        batch = names[start : start + GETS_MAX]
        result = await client.txn(then=[Get(f"{name}/{SIZE}") for name in batch])
        for index, name in enumerate(batch):
            size = result.range(index).first
            if size is not None and size.value.isdigit():
                sizes[name] = int(size.value)
    return sizes


def _holders(queues: Sequence[Queue], sizes: Mapping[str, int]) -> set[str]:
    """Return the holders' keys. Whether a contender holds depends only on the older ones."""
    holders = set()
    older: Counter[tuple[str, str]] = Counter()
    used_prefixes: set[str] = set()
    contenders = [(queue.name, one) for queue in queues for one in queue.contenders]
    for queue_name, contender in sorted(contenders, key=lambda pair: pair[1].token):
        name, side = split_name(queue_name)
        if contender.key.endswith(CANDIDATE_SUFFIX):
            holds = not older[name, side]
        elif side == READERS:
            holds = not older[name, WRITERS]
        elif side == WRITERS:
            holds = not older[name, WRITERS] and not older[name, READERS]
        elif side != PERMITS:
            holds = f"{name}/" not in used_prefixes
        elif (limit := limit_in(contender.key)) is not None:
            holds = older[name, PERMITS] < limit and not older[name, ""]
        else:
            holds = older[name, PERMITS] < sizes.get(name, 1)
        if holds:
            holders.add(contender.key)
        older[name, side] += 1
        used_prefixes.update(accumulate(f"{segment}/" for segment in queue_name.split("/")))
    return holders
