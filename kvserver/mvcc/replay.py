"""Puts of a log that is read back: what :meth:`Store.put` does, for many at once.

Nobody waits for an answer and nobody reads meanwhile. So most requests need not be decoded: the key and the value stand
in the new record as they stand in the request. The keys get their places in order when all are known.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from kvserver.mvcc.records import PREFIXES
from kvserver.mvcc.revision_log import CHUNK_ENTRIES
from kvserver.mvcc.store import Store
from kvserver.proto.conventions import varint

_VALUE = 0x12
"""Tag of the field ``value`` of ``PutRequest``, which follows the key."""

_LOWEST = tuple(bytes((number | 0x80,)) for number in range(0x80))
"""First bytes of varints that have more."""


def _value_start(request: bytes, key_end: int) -> int:
    """Return where the value begins that is the rest of a request; 0 if there is more in it, or an odd encoding."""
    left = len(request) - key_end - 2
    if left <= 0 or request[key_end] != _VALUE:
        return 0
    size = request[key_end + 1]
    if size < 0x80:
        return key_end + 2 if size == left else 0
    high = request[key_end + 2]
    return key_end + 3 if 0 < high < 0x80 and size - 0x80 + (high << 7) == left - 1 else 0


def replay_puts(store: Store, requests: Iterable[bytes], put: Callable[[bytes], object]) -> None:
    """Carry out puts in their order.

    Hot: every entry of a log that was a put passes here when a member starts. So nothing is called for a new key.

    Args:
        store: the store; its ranges are right again at the end.
        requests: serialized ``PutRequest`` messages.
        put: carries out one that has more than a short key and a value.
    """
    live, histories, log = store._live, store._history, store._log
    created: list[bytes] = []
    upper = b""  # the revision's varint but for its first byte, which alone changes from one revision to the next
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
