"""A bulk version of :meth:`Store.put` for replaying the log at startup.

Replay has no responses and no concurrent reads, so most requests need no decoding: the key and value bytes are copied
from the request into the record. New keys are added to the sorted index at the end.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from kvserver.mvcc.records import PREFIXES
from kvserver.mvcc.revision_log import CHUNK_ENTRIES
from kvserver.mvcc.store import Store
from kvserver.proto.conventions import varint

_VALUE = 0x12
"""The tag of ``PutRequest.value``, which follows the key."""

_LOWEST = tuple(bytes((number | 0x80,)) for number in range(0x80))
"""The first bytes of multi-byte varints."""


def _value_start(request: bytes, key_end: int) -> int:
    """Return the offset of the value, or 0 if the request has further fields or a non-canonical encoding."""
    left = len(request) - key_end - 2
    if left <= 0 or request[key_end] != _VALUE:
        return 0
    size = request[key_end + 1]
    if size < 0x80:
        return key_end + 2 if size == left else 0
    high = request[key_end + 2]
    return key_end + 3 if 0 < high < 0x80 and size - 0x80 + (high << 7) == left - 1 else 0


def replay_puts(store: Store, requests: Iterable[bytes], put: Callable[[bytes], object]) -> None:
    """Apply puts in order.

    Hot path: handles every put in the log when a member starts, so the code for new keys is inlined.

    Args:
        store: The store. Range reads are invalid until this function returns.
        requests: Serialized ``PutRequest`` messages.
        put: The fallback for requests that contain more than a short key and a value.
    """
    live, histories, log = store._live, store._history, store._log
    created: list[bytes] = []
    # This caches all bytes of the revision's varint except the first. Those bytes rarely change from one revision to
    # the next.
    upper = b""
    for request in requests:
        key_end = 2 + request[1] if request[:1] == b"\x0a" and 0 < request[1] < 0x80 else 0
        start = _value_start(request, key_end) if key_end else 0
        key = request[2:key_end]
        revision = store.revision + 1
        if not start or key in live or revision < 0x80:
            if start:
                store.put(key, request[start:])
            else:
                put(request)
            upper = b""
            continue
        if not upper or not revision & 0x7F:
            upper = varint(revision >> 7)
        number = _LOWEST[revision & 0x7F] + upper
        middle = b"\x10%b\x18%b\x20\x01\x2a" % (number, number)
        length = len(request) + len(middle) - 1
        prefix = PREFIXES[length] if length < 0x4000 else b"\x12" + varint(length)
        live[key] = record = b"".join((prefix, request[:key_end], middle, request[key_end + 1 :]))
        created.append(key)
        if key in histories:
            store._deleted.remove(key)
        store.revision = revision
        store.size_bytes += len(record)
        tail = log.tail
        tail.append(record)
        if len(tail) >= CHUNK_ENTRIES:
            log.seal()
    store.live_key_bytes += sum(map(len, created))
    created.sort()
    store._order.add_many(created)
