"""The requests of the KV service, applied to a store and answered as bytes.

An answer is composed from the caller's header bytes and stored records; no response object is built. ``header`` is
given the store's revision and returns the ``ResponseHeader`` framed as field 1, the first field of every response.

``check_*`` are the static checks of a request, to be done before it is proposed; ``apply_*`` expect them done.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Generator, Iterator
from itertools import accumulate
from operator import attrgetter

from kvserver import errors
from kvserver.limits import MVCC_SLICE_RECORDS as SLICE_RECORDS
from kvserver.limits import RESPONSE_PART_BYTES
from kvserver.mvcc.ranges import RangeOptions, RangeResult
from kvserver.mvcc.records import decode
from kvserver.mvcc.store import Store
from kvserver.proto.conventions import varint
from kvserver.proto.rpc_pb2 import DeleteRangeRequest, PutRequest, RangeRequest

Header = Callable[[int], bytes]
"""Composes the framed header for a revision."""


def check_range(request: RangeRequest) -> None:
    """Check a range.

    Raises:
        EmptyKeyError: no key.
        InvalidSortOptionError: sort order or target unknown.
    """
    if not request.key:
        raise errors.EmptyKeyError
    if request.sort_order or request.sort_target:
        options_of(request).check()


def check_put(request: PutRequest) -> None:
    """Check a put. Hot: in every write.

    Raises:
        EmptyKeyError: no key.
        ValueProvidedError: ``ignore_value`` with a value.
        LeaseProvidedError: ``ignore_lease`` with a lease.
    """
    if not request.key:
        raise errors.EmptyKeyError
    if request.ignore_value and request.value:
        raise errors.ValueProvidedError
    if request.ignore_lease and request.lease:
        raise errors.LeaseProvidedError


def check_delete_range(request: DeleteRangeRequest) -> None:
    """Check a delete.

    Raises:
        EmptyKeyError: no key.
    """
    if not request.key:
        raise errors.EmptyKeyError


_read_options = attrgetter(*RangeOptions._fields)


def options_of(request: RangeRequest) -> RangeOptions:
    """Take a range request's options. Hot: in every range, so past the constructor, which is written in Python."""
    return tuple.__new__(RangeOptions, _read_options(request))


Answer = bytes | list[bytes]
"""A serialized message: whole, or in parts if a copy of it would hold the loop for long."""


def in_one(parts: list[bytes]) -> Answer:
    """Return an answer whole if it is small."""
    return b"".join(parts) if sum(map(len, parts)) <= RESPONSE_PART_BYTES else parts


def portions(records: list[bytes]) -> Iterator[list[bytes]]:
    """Cut records into runs of so many, or of so many bytes: each takes about as long to copy.

    The list is emptied on the way: to let go of very many records at once would hold the loop, too.
    """
    records.reverse()
    while records:
        some = records[: -SLICE_RECORDS - 1 : -1]
        del records[-SLICE_RECORDS:]
        if sum(map(len, some)) <= RESPONSE_PART_BYTES:  # nearly always
            yield some
            continue
        ends = list(accumulate(map(len, some)))
        done = 0
        while done < len(some):
            until = bisect_right(ends, (ends[done - 1] if done else 0) + RESPONSE_PART_BYTES, done + 1)
            yield some[done:until]
            done = until


def joined(records: list[bytes]) -> Generator[None, None, list[bytes]]:
    """Join very many records to few parts, a slice a step; one that is large by itself is not copied."""
    parts: list[bytes] = []
    for some in portions(records):
        parts.append(b"".join(some))
        yield
    return parts


def range_tail(result: RangeResult) -> bytes:
    """Encode everything of RangeResponse behind the key-values."""
    tail = b"\x18\x01" if result.more else b""
    return tail + b"\x20" + varint(result.count) if result.count else tail


def apply_range(store: Store, request: RangeRequest, header: Header) -> Answer:
    """Carry out a range request at once; return the serialized answer.

    Raises:
        CompactedError, FutureRevisionError: the revision is out of what the store keeps.
    """
    result = store.range(request.key, request.range_end, options_of(request))
    return in_one([header(store.revision), *result.kvs, range_tail(result)])


def apply_range_slices(store: Store, request: RangeRequest, header: Header) -> Generator[None, None, Answer]:
    """Carry out a large range request a bounded slice a step; return the serialized answer.

    The answer's header carries the revision at which the range was pinned.

    Raises:
        CompactedError, FutureRevisionError: as :func:`apply_range`, by the first step.
    """
    revision = store.revision
    result = yield from store.range_slices(request.key, request.range_end, options_of(request))
    yield
    parts = yield from joined(result.kvs)
    return [header(revision), *parts, range_tail(result)]


def put_keeping(store: Store, request: PutRequest) -> bytes:
    """Carry out a put that keeps the key's value or lease; return the record it replaced.

    Raises:
        KeyNotFoundError: there is no such key.
    """
    previous = store.get(request.key)
    if previous is None:
        raise errors.KeyNotFoundError
    current = decode(previous)
    value = current.value if request.ignore_value else request.value
    store.put(request.key, value, current.lease if request.ignore_lease else request.lease)
    return previous


def apply_put(store: Store, request: PutRequest, header: Header) -> bytes:
    """Carry out a put; return the serialized answer. Hot: one call a client write (benchmark ``put``).

    Raises:
        KeyNotFoundError: ``ignore_value`` or ``ignore_lease``, and there is no such key.
        LeaseNotFoundError: there is no such lease.
    """
    lease = request.lease
    if lease and not store.leases.exists(lease):
        raise errors.LeaseNotFoundError
    previous: bytes | None
    if request.ignore_value or request.ignore_lease:
        previous = put_keeping(store, request)
    else:
        previous = store.put(request.key, request.value, lease)
    if previous is not None and request.prev_kv:
        return header(store.revision) + previous
    return header(store.revision)


def apply_delete_range(store: Store, request: DeleteRangeRequest, header: Header) -> Answer:
    """Carry out a delete; return the serialized answer."""
    deleted = store.delete_range(request.key, request.range_end)
    parts = [header(store.revision), *delete_range_body(deleted, request.prev_kv)]
    return in_one(parts)


def apply_delete_range_slices(
    store: Store, request: DeleteRangeRequest, header: Header
) -> Generator[None, None, Answer]:
    """Carry out the delete of very many keys, a slice a step, on the terms of ``Store.txn_slices``."""
    parts = yield from store.txn_slices(delete_range_slices(store, request))
    return [header(store.revision), *parts]


def delete_range_body(deleted: list[bytes], with_previous: bool) -> list[bytes]:
    """Encode everything of DeleteRangeResponse behind the header, in parts."""
    if not deleted:
        return []
    parts = [b"\x10" + varint(len(deleted))]
    if with_previous:
        parts += [b"\x1a" + record[1:] for record in deleted]
    return parts


def delete_range_slices(store: Store, request: DeleteRangeRequest) -> Generator[None, None, list[bytes]]:
    """Delete very many keys in the open txn, a slice a step; return what :func:`delete_range_body` does."""
    count = 0
    previous: list[bytes] = []
    for deleted in store.delete_range_slices(request.key, request.range_end):
        count += len(deleted)
        if request.prev_kv:
            for some in portions(deleted):
                previous.append(b"".join(delete_range_body(some, with_previous=True)[1:]))
                yield
        else:
            yield
    return [b"\x10" + varint(count), *previous] if count else []
