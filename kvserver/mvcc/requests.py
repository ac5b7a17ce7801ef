"""Applies KV requests to a store and returns serialized responses.

A response is built from the caller's header bytes and stored records, without creating a response object. ``header``
takes the store revision and returns the ``ResponseHeader`` framed as field 1, the first field of every response.

The ``check_*`` functions validate a request before it is proposed. The ``apply_*`` functions assume a valid request.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Generator, Iterator
from itertools import accumulate
from operator import attrgetter

from kvserver import errors
from kvserver.limits import MVCC_SLICE_RECORDS as SLICE_RECORDS
from kvserver.limits import RESPONSE_KEY_BYTES, RESPONSE_PART_BYTES
from kvserver.mvcc.ranges import RangeOptions, RangeResult
from kvserver.mvcc.records import decode
from kvserver.mvcc.store import Store
from kvserver.proto.conventions import varint
from kvserver.proto.rpc_pb2 import DeleteRangeRequest, PutRequest, RangeRequest

Header = Callable[[int], bytes]
"""Encodes the framed response header for a revision."""

ChargePart = Callable[[int], None]
"""Called with the memory estimate of each part of a response. It may raise :class:`KvError` to abandon the response."""

ONE_DELETED = b"\x10\x01"
"""The fields after the header of a DeleteRangeResponse for one key without ``prev_kv``."""

_ORDER_MAX = RangeRequest.DESCEND
_TARGET_MAX = RangeRequest.VALUE


def check_range(request: RangeRequest) -> None:
    """Validate a range request.

    Raises:
        EmptyKeyError: The key is empty.
        InvalidSortOptionError: The sort order or target is unknown.
    """
    if not request.key:
        raise errors.EmptyKeyError
    if not has_known_sort(request):
        raise errors.InvalidSortOptionError


def has_known_sort(request: RangeRequest) -> bool:
    """Return whether a range request's sort order and target are valid."""
    return 0 <= request.sort_order <= _ORDER_MAX and 0 <= request.sort_target <= _TARGET_MAX


def check_put(request: PutRequest) -> None:
    """Validate a put request. Hot path: runs on every write.

    Raises:
        EmptyKeyError: The key is empty.
        ValueProvidedError: ``ignore_value`` is set together with a value.
        LeaseProvidedError: ``ignore_lease`` is set together with a lease.
    """
    if not request.key:
        raise errors.EmptyKeyError
    if request.ignore_value and request.value:
        raise errors.ValueProvidedError
    if request.ignore_lease and request.lease:
        raise errors.LeaseProvidedError


def check_delete_range(request: DeleteRangeRequest) -> None:
    """Validate a delete request.

    Raises:
        EmptyKeyError: The key is empty.
    """
    if not request.key:
        raise errors.EmptyKeyError


_read_options = attrgetter(*RangeOptions._fields)


def options_of(request: RangeRequest) -> RangeOptions:
    """Extract a range request's options. Hot path: bypasses the pure-Python constructor."""
    return tuple.__new__(RangeOptions, _read_options(request))


SerializedResponse = bytes | list[bytes]
"""A serialized response, split into parts if copying it whole would block the event loop."""


def join_if_small(parts: list[bytes]) -> SerializedResponse:
    """Join the parts of a response if it is small."""
    return b"".join(parts) if sum(map(len, parts)) <= RESPONSE_PART_BYTES else parts


def batches(records: list[bytes]) -> Iterator[list[bytes]]:
    """Split records into batches bounded by count and size, so that each takes a similar time to copy.

    The list is emptied along the way, because freeing many records at once would also block the event loop.
    """
    records.reverse()
    while records:
        some = records[: -SLICE_RECORDS - 1 : -1]
        del records[-SLICE_RECORDS:]
        # Usually the whole slice fits into one part of the response.
        if sum(map(len, some)) <= RESPONSE_PART_BYTES:
            yield some
            continue
        ends = list(accumulate(map(len, some)))
        done = 0
        while done < len(some):
            until = bisect_right(ends, (ends[done - 1] if done else 0) + RESPONSE_PART_BYTES, done + 1)
            yield some[done:until]
            done = until


def joined(records: list[bytes], charge: ChargePart | None = None) -> Generator[None, None, list[bytes]]:
    """Incrementally join many records into a few parts. A single large record is not copied."""
    parts: list[bytes] = []
    for some in batches(records):
        parts.append(b"".join(some))
        if charge is not None:
            charge(len(parts[-1]) + len(some) * RESPONSE_KEY_BYTES)
        yield
    return parts


def range_tail(result: RangeResult) -> bytes:
    """Encode the RangeResponse fields that follow the key-values."""
    tail = b"\x18\x01" if result.more else b""
    return tail + b"\x20" + varint(result.count) if result.count else tail


def apply_range(store: Store, request: RangeRequest, header: Header) -> SerializedResponse:
    """Execute a range request in one step and return the serialized response.

    Raises:
        CompactedError, FutureRevisionError: The revision is outside the retained history.
    """
    result = store.range(request.key, request.range_end, options_of(request))
    return join_if_small([header(store.revision), *result.kvs, range_tail(result)])


def apply_range_slices(
    store: Store, request: RangeRequest, header: Header, charge: ChargePart | None = None
) -> Generator[None, None, SerializedResponse]:
    """Execute a large range request incrementally and return the serialized response.

    The response header carries the revision at which the range was pinned.

    Raises:
        CompactedError, FutureRevisionError: As for :func:`apply_range`, in the first step.
    """
    revision = store.revision
    result = yield from store.range_slices(request.key, request.range_end, options_of(request))
    yield
    parts = yield from joined(result.kvs, charge)
    return [header(revision), *parts, range_tail(result)]


def put_keeping(store: Store, request: PutRequest) -> bytes:
    """Execute a put that keeps the key's value or lease, and return the replaced record.

    Raises:
        KeyNotFoundError: The key does not exist.
    """
    previous = store.get(request.key)
    if previous is None:
        raise errors.KeyNotFoundError
    current = decode(previous)
    value = current.value if request.ignore_value else request.value
    store.put(request.key, value, current.lease if request.ignore_lease else request.lease)
    return previous


def apply_put(store: Store, request: PutRequest, header: Header) -> bytes:
    """Execute a put and return the serialized response. Hot path: runs once per client write (benchmark ``put``).

    Raises:
        KeyNotFoundError: ``ignore_value`` or ``ignore_lease`` is set and the key does not exist.
        LeaseNotFoundError: The lease does not exist.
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


def apply_delete_range(store: Store, request: DeleteRangeRequest, header: Header) -> SerializedResponse:
    """Execute a delete and return the serialized response."""
    if not (request.range_end or request.prev_kv):
        existed = store.delete(request.key) is not None
        return header(store.revision) + (ONE_DELETED if existed else b"")
    deleted = store.delete_range(request.key, request.range_end)
    return join_if_small([header(store.revision), *delete_range_body(deleted, request.prev_kv)])


def apply_delete_range_slices(
    store: Store, request: DeleteRangeRequest, header: Header
) -> Generator[None, None, SerializedResponse]:
    """Execute a large delete incrementally, with the restrictions of ``Store.txn_slices``."""
    parts = yield from store.txn_slices(delete_range_slices(store, request))
    return [header(store.revision), *parts]


def delete_range_body(deleted: list[bytes], with_previous: bool) -> list[bytes]:
    """Encode the DeleteRangeResponse fields that follow the header, in parts."""
    if not deleted:
        return []
    parts = [b"\x10" + varint(len(deleted))]
    if with_previous:
        parts += [b"\x1a" + record[1:] for record in deleted]
    return parts


def delete_range_slices(store: Store, request: DeleteRangeRequest) -> Generator[None, None, list[bytes]]:
    """Incrementally delete a large range in the open txn. Return the same parts as :func:`delete_range_body`."""
    count = 0
    previous: list[bytes] = []
    for deleted in store.delete_range_slices(request.key, request.range_end):
        count += len(deleted)
        if request.prev_kv:
            for some in batches(deleted):
                previous.append(b"".join(delete_range_body(some, with_previous=True)[1:]))
                yield
        else:
            yield
    return [b"\x10" + varint(count), *previous] if count else []
