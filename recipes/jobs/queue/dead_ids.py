"""Lets a new job reuse the id of a dead letter, by renaming the dead letter to ``<id>~<digest of its payload>``.

A new job with the same id and payload as a renamed dead letter counts as a retry of that letter. The renamed letter is
deleted when the new job takes over the id from a second, newer dead letter, or when the new job is itself
dead-lettered. So an id has at most one dead letter for each payload. Otherwise a program that keeps enqueuing a failing
job would pile up copies, and retrying them would run that job many times.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from hashlib import blake2b

from recipes.client.txn import CreateRevision, Delete, Get, ModRevision, Operation, Put, Txn
from recipes.client.types import KeyValue
from recipes.jobs.queue.keys import DEAD, SET_ASIDE, id_in
from recipes.jobs.queue.search import Search, origin_of
from recipes.jobs.queue.store import QueueStore, Tries

DIGEST_BYTES = 8

_SUFFIX = re.compile(rf"(?:{SET_ASIDE}[0-9a-f]{{{2 * DIGEST_BYTES}}})+\Z")


def original_id(item_id: str) -> str:
    """Return the id under which an item was enqueued.

    >>> original_id("invoice-7~0123456789abcdef"), original_id("a~b")
    ('invoice-7', 'a~b')
    """
    return _SUFFIX.sub("", item_id)


async def free_ids(store: QueueStore, values: Mapping[str, bytes], timeout: float) -> Sequence[Operation] | None:
    """Rename the dead letters that have any of these ids. Do nothing if an unfinished item has one of the ids.

    Args:
        values: The new payload for each id.

    Returns:
        The operations that must accompany the put, or None if nothing was renamed.
    """
    reads = [Get(store.tries_key(item_id)) for item_id in values]
    found = await store.client.txn(then=reads, timeout=timeout)
    records = {item_id: found.range(index).first for index, item_id in enumerate(values)}
    taken = {item_id: Tries.decode(record) for item_id, record in records.items() if record is not None}
    if not taken or not all(map(_may_be_dead, taken.values())):
        return None
    letters = [await _dead_letter(store, item_id, timeout) for item_id in taken]
    if None in letters:
        return None
    retried: list[Operation] = []
    for letter, tries in zip(filter(None, letters), taken.values(), strict=True):
        await _set_aside(store, letter, tries, timeout)
        retried += delete_copy(store, letter.key, values[id_in(letter.key)])
    # Wrap the deletions in a nested txn, because the server's limit on operations applies to each nested txn
    # separately.
    return [Txn(then=retried)]


def delete_copy(store: QueueStore, dead_key: str, value: bytes) -> list[Operation]:
    """Return operations that delete the renamed dead letter for ``dead_key`` and this payload, if one exists."""
    # A dead letter with a generated id is never renamed, because no other job can take that id.
    if origin_of(id_in(dead_key)) is not None:
        return []
    copy = _key_aside(dead_key, value)
    return [Txn([CreateRevision(copy) > 0], [Delete(copy), Delete(store.tries_key(id_in(copy)))])]


def _may_be_dead(tries: Tries) -> bool:
    """Return whether an attempt record may belong to a dead letter.

    A record that was written on a full store, or by an early release, does not say where its item is.
    """
    return tries.place.startswith(DEAD) if tries.place else tries.count > 0


async def _dead_letter(store: QueueStore, item_id: str, timeout: float) -> KeyValue | None:
    search = Search(store, item_id, timeout=timeout)
    item = await search.begin(keys_only=False)
    if item is None and (found := await search.scan_dead()) is not None:
        item = await store.client.get(found.key, timeout=timeout)
    return item if item is not None and item.key.startswith(store.base + DEAD) else None


def _key_aside(key: str, value: bytes) -> str:
    """Return the key to which a dead letter is renamed.

    The digest includes the priority, because letters with different priorities cannot share an id and its attempt
    record.
    """
    priority = key.split("/")[-2]
    return f"{key}{SET_ASIDE}{blake2b(priority.encode() + value, digest_size=DIGEST_BYTES).hexdigest()}"


async def _set_aside(store: QueueStore, letter: KeyValue, tries: Tries, timeout: float) -> None:
    """Rename a dead letter, unless it has changed. If an item with the new id exists, just delete the letter."""
    key = _key_aside(letter.key, letter.value)
    record_key = store.tries_key(id_in(key))
    lease = letter.lease_id or None
    record = Put(record_key, tries.encode(), lease=lease)
    first_copy = Txn([CreateRevision(record_key) == 0], [Put(key, letter.value, lease=lease), record])
    await store.client.txn(
        when=[ModRevision(letter.key) == letter.mod_revision],
        then=[Delete(letter.key), Delete(store.tries_key(id_in(letter.key))), first_copy],
        timeout=timeout,
    )
