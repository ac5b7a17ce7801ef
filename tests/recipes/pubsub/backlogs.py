"""Helpers for the tests of ``Backlog``. Like those tests, they use only its public methods and attributes."""

from __future__ import annotations

from collections.abc import Iterable
from functools import cache

from recipes._core.handlers.crash_isolation import Suspicion
from recipes.pubsub.consumer_group.offsets import ShardProgress
from recipes.pubsub.consumer_group.shard_state.backlog import Backlog
from recipes.pubsub.consumer_group.shard_state.batch_room import BatchRoom
from recipes.pubsub.subscriber import Message

MIB = 1024 * 1024
OWNER = 7

TAKEOVER = 1_000_000
"""The revision of a takeover, unless a test chooses one."""


@cache
def _payload(size: int) -> bytes:
    """Messages share their payloads, so that the real byte limits can be reached cheaply."""
    return bytes(size)


def message(offset: int, key: int | None = None, *, place: int = 0, size: int = 0) -> Message:
    """Return a message. By default it has a key of its own."""
    key = offset + 0x1000 if key is None else key
    return Message("orders", f"{key:08x}{offset:016x}-{place:02d}", offset, _payload(size))


def messages(count: int, key: int | None = None, *, first: int = 1, size: int = 0) -> list[Message]:
    """Return messages with consecutive offsets."""
    return [message(offset, key, size=size) for offset in range(first, first + count)]


def take_over(
    stored: Iterable[Message] = (),
    record: ShardProgress | None = None,
    *,
    tries_max: int = 5,
    batch: int = 1,
    revision: int = TAKEOVER,
) -> Backlog:
    """Return the backlog of a new owner that has committed its takeover, and has read the stored messages."""
    backlog = Backlog(record or ShardProgress(0), tries_max=tries_max, batch=batch)
    backlog.progress(OWNER)
    backlog.taken_over(revision)
    backlog.revive((), are_all=True)
    backlog.read(list(stored))
    return backlog


def admit_all(_: Message, __: Suspicion) -> bool:
    return True


def admit_none(_: Message, __: Suspicion) -> bool:
    return False


def commit(backlog: Backlog, owner: int = OWNER) -> ShardProgress:
    """Commit the record, without dead letters, and return it."""
    record = backlog.progress(owner)
    backlog.stored()
    return record


def take(backlog: Backlog) -> Message | None:
    """Return the next message, after a commit if it waits for one."""
    found = backlog.take(admit_all)
    if found is None and backlog.must_be_stored:
        commit(backlog)
        found = backlog.take(admit_all)
    return found


def take_all(backlog: Backlog) -> list[Message]:
    """Return all messages that can be in flight together."""
    taken = []
    while True:
        found = backlog.take(admit_all)
        if found is not None:
            taken.append(found)
        elif backlog.must_be_stored and not backlog.has_more:
            commit(backlog)
        else:
            return taken


def take_batch(backlog: Backlog, size: int = 10) -> list[Message]:
    """Return the next batch, after a commit if it waits for one."""
    found = backlog.take_batch(BatchRoom(size), admit_all)
    if not found and backlog.must_be_stored:
        commit(backlog)
        found = backlog.take_batch(BatchRoom(size), admit_all)
    return found


def dead_letter_all(backlog: Backlog) -> list[Message]:
    """Settle the messages that wait to be dead-lettered, and return them."""
    dead = [letter.message for letter in backlog.dead]
    backlog.dead.clear()
    for one in dead:
        backlog.dead_lettered(one)
    return dead
