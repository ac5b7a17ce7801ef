"""Txn execution: evaluates compares and runs operations at one main revision.

For a txn that passed ``txn.check_txn``, two things are established before anything is written:
1. The path. All compares, including nested ones, see the state before the txn, so the branches are known up front.
2. That every operation on the path can run: leases exist, keys needed by ``ignore_*`` exist, and revisions are neither
   in the future nor compacted.

As in etcd, inner responses have a header with only the revision, and a nested txn has an empty header.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import closing
from itertools import islice

from kvserver import errors
from kvserver.mvcc.ranges import run
from kvserver.mvcc.records import decode, decode_all
from kvserver.mvcc.requests import (
    Header,
    SerializedResponse,
    delete_range_body,
    delete_range_slices,
    join_if_small,
    joined,
    options_of,
    put_keeping,
    range_tail,
)
from kvserver.mvcc.store import Store
from kvserver.mvcc.txn import SLICE_OPERATIONS, Operation, Txn
from kvserver.proto.conventions import EVERY_KEY, varint
from kvserver.proto.kv_pb2 import KeyValue
from kvserver.proto.rpc_pb2 import Compare, DeleteRangeRequest, PutRequest, RangeRequest

_NOTHING = KeyValue()
"""The key-value that compares see for a missing key."""


# -- the path ---------------------------------------------------------------------------------------------------------


def _evaluate(store: Store, txn: Txn, outcomes: list[bool]) -> None:
    """Evaluate the compares of a txn and its nested txns to determine the path.

    Args:
        store: The store before the txn.
        txn: The txn to evaluate.
        outcomes: Receives this txn's outcome, then those of the nested txns on the chosen branch, in order.
    """
    succeeded = True
    for compare in txn.compares:
        if not _holds(store, compare):
            succeeded = False
            break
    outcomes.append(succeeded)
    if txn.is_nested:
        for request in txn.success if succeeded else txn.failure:
            if isinstance(request, Txn):
                _evaluate(store, request, outcomes)


def _check_path(store: Store, requests: Iterable[Operation], unbounded: list[bytes], revisions: list[int]) -> None:
    """Check that the next operations on a path can run. Ranges are checked by :func:`_check_revisions`.

    Args:
        store: The store before the txn.
        requests: The operations to check.
        unbounded: Receives the start keys of unbounded deletes, the only deletes that can precede a put of a key they
            cover. See ``txn._written``.
        revisions: Receives the revisions requested by ranges.

    Raises:
        KeyNotFoundError, LeaseNotFoundError: A put cannot run.
    """
    for request in requests:
        if isinstance(request, PutRequest):
            if request.ignore_value or request.ignore_lease:
                key = request.key
                if store.get(key) is None or any(key >= start for start in unbounded):
                    raise errors.KeyNotFoundError
            if request.lease and not store.leases.exists(request.lease):
                raise errors.LeaseNotFoundError
        elif isinstance(request, RangeRequest):
            if request.revision:
                revisions.append(request.revision)
        elif isinstance(request, DeleteRangeRequest) and request.range_end == EVERY_KEY:
            unbounded.append(request.key)


def _check_revisions(store: Store, revisions: list[int], current: int) -> None:
    """Check the revisions requested by ranges on a path against the ``current`` revision.

    Raises:
        FutureRevisionError, CompactedError: A range cannot run.
    """
    for revision in revisions:
        if revision > current:
            raise errors.FutureRevisionError
        if revision < store.compact_revision:
            raise errors.CompactedError


def _path(txn: Txn, outcomes: list[bool]) -> Iterable[Operation]:
    """Return the requests on a path in order, with nested txns flattened."""
    return _walk(txn, iter(outcomes)) if txn.is_nested else _branch(txn, outcomes[0])


def _walk(txn: Txn, outcomes: Iterator[bool]) -> Iterator[Operation]:
    for request in _branch(txn, next(outcomes)):
        if isinstance(request, Txn):
            yield from _walk(request, outcomes)
        else:
            yield request


def _branch(txn: Txn, succeeded: bool) -> list[Operation]:
    return txn.success if succeeded else txn.failure


_FIELDS: dict[int, Callable[[KeyValue | Compare], int | bytes]] = {
    Compare.VERSION: operator.attrgetter("version"),
    Compare.CREATE: operator.attrgetter("create_revision"),
    Compare.MOD: operator.attrgetter("mod_revision"),
    Compare.VALUE: operator.attrgetter("value"),
    Compare.LEASE: operator.attrgetter("lease"),
}
"""Field getters by compare target. Compare and KeyValue use the same field names."""

_RESULTS: dict[int, Callable[[int | bytes, int | bytes], bool]] = {
    Compare.EQUAL: operator.eq,
    Compare.NOT_EQUAL: operator.ne,
    Compare.GREATER: operator.gt,
    Compare.LESS: operator.lt,
}


def _holds(store: Store, compare: Compare) -> bool:
    if compare.range_end:
        return _holds_of(compare, store.range(compare.key, compare.range_end).kvs)
    record = store.get(compare.key)
    return _holds_of(compare, ()) if record is None else _compare(compare, decode(record))


def _holds_of(compare: Compare, records: Sequence[bytes]) -> bool:
    if not records:
        # A missing value is indistinguishable from an empty one, so a value compare always fails.
        return compare.target != Compare.VALUE and _compare(compare, _NOTHING)
    return all(_compare(compare, message) for message in decode_all(records))


def _compare(compare: Compare, current: KeyValue) -> bool:
    field = _FIELDS.get(compare.target)
    holds = _RESULTS.get(compare.result)
    if holds is None:
        return True
    return holds(0, 0) if field is None else holds(field(current), field(compare))


# -- running ----------------------------------------------------------------------------------------------------------


def execute(store: Store, txn: Txn, header: Header) -> SerializedResponse:
    """Run a txn that passed ``txn.check_txn`` and return the serialized response. Hot path (benchmark ``txn``).

    Raises:
        KeyNotFoundError, LeaseNotFoundError, FutureRevisionError, CompactedError: An operation on the path cannot run.
        Nothing was written.
    """
    revision = store.revision
    outcomes: list[bool] = []
    _evaluate(store, txn, outcomes)
    succeeded = outcomes[0]
    requests = txn.success if succeeded else txn.failure
    if len(requests) == 1:
        request = requests[0]
        if type(request) is PutRequest and not (
            request.lease or request.ignore_lease or request.ignore_value or request.prev_kv
        ):
            # Fast path for most locks, elections and updates: a plain put cannot fail and needs no write txn.
            store.put(request.key, request.value)
            return header(revision + 1) + (_SUCCEEDED if succeeded else b"") + _put_response(revision + 1)
    revisions: list[int] = []
    _check_path(store, _path(txn, outcomes), [], revisions)
    if revisions:
        _check_revisions(store, revisions, revision)
    store.begin()
    try:
        parts = _run(store, requests, iter(outcomes[1:]), revision)
    finally:
        store.end()
    return join_if_small([header(store.revision), _SUCCEEDED if succeeded else b"", *parts])


_SUCCEEDED = b"\x10\x01"


def _run(store: Store, requests: Iterable[Operation], outcomes: Iterator[bool], revision: int) -> list[bytes]:
    """Run operations in the open txn and return their serialized TxnResponse entries, in parts.

    Args:
        store: A store with an open write txn.
        requests: A branch of a txn.
        outcomes: The outcomes of the nested txns. See :func:`_evaluate`.
        revision: The store revision before the txn.
    """
    parts: list[bytes] = []
    put_response = b""
    for request in requests:
        if isinstance(request, PutRequest):
            replaced: bytes | None
            if request.ignore_value or request.ignore_lease:
                replaced = put_keeping(store, request)
            else:
                replaced = store.put(request.key, request.value, request.lease)
            if replaced is None or not request.prev_kv:
                # All these responses are identical.
                put_response = put_response or _put_response(revision + 1)
                parts.append(put_response)
                continue
            response = _header(revision + 1) + replaced
            field = 0x12
        elif isinstance(request, RangeRequest):
            result = store.range(request.key, request.range_end, options_of(request))
            head = _header(revision + 1 if store.txn_changes else revision)
            response = b"".join([head, *result.kvs, range_tail(result)])
            field = 0x0A
        elif isinstance(request, DeleteRangeRequest):
            body = delete_range_body(store.delete_range(request.key, request.range_end), request.prev_kv)
            response = b"".join([_header(revision + 1 if store.txn_changes else revision), *body])
            field = 0x1A
        else:
            assert request is not None
            succeeded = next(outcomes)
            inner = _run(store, _branch(request, succeeded), outcomes, revision)
            response = b"".join([_EMPTY_HEADER, _SUCCEEDED if succeeded else b"", *inner])
            field = 0x22
        size = len(response)
        if size < 0x7E:
            parts.append(b"\x1a%c%c%c%b" % (size + 2, field, size, response))
        else:
            parts += (_frame(field, size), response)
    return parts


_EMPTY_HEADER = b"\x0a\x00"
"""The header of a nested txn's response, as in etcd."""


def _frame(field: int, size: int) -> bytes:
    """Return the framing that precedes an inner response of ``size`` bytes."""
    length = varint(size)
    return b"\x1a%b%c%b" % (varint(1 + len(length) + size), field, length)


def _header(revision: int) -> bytes:
    """Encode the header of an inner response, which holds only the txn's current revision."""
    number = varint(revision)
    return b"\x0a%c\x18%b" % (1 + len(number), number)


def _put_response(revision: int) -> bytes:
    """Encode the inner response to a put without ``prev_kv``."""
    if 0x4000 <= revision < 0x200000:
        low, middle, high = revision & 0x7F | 0x80, revision >> 7 & 0x7F | 0x80, revision >> 14
        return b"\x1a\x08\x12\x06\x0a\x04\x18%c%c%c" % (low, middle, high)
    number = varint(revision)
    size = len(number)
    return b"\x1a%c\x12%c\x0a%c\x18%b" % (size + 5, size + 3, size + 1, number)


# -- large txns -------------------------------------------------------------------------------------------------------


def touches_more(store: Store, txn: Txn, limit: int) -> bool:
    """Cheaply estimate whether a txn touches more than ``limit`` keys and should run incrementally."""
    if txn.length > limit:
        return True  # estimating thousands of ranges would itself be slow
    keys = 0
    for request in txn.ranges:
        if isinstance(request, RangeRequest):
            keys += store.estimate(request.key, request.range_end, options_of(request))
        else:
            keys += store.estimate(request.key, request.range_end)
        if keys > limit:
            break
    return keys > limit


def execute_slices(store: Store, txn: Txn, header: Header) -> Generator[None, None, SerializedResponse]:
    """Incremental version of :func:`execute`, with the same errors.

    A writing txn has the restrictions of ``Store.txn_slices``. A read-only txn sees the state as of the first step,
    regardless of writes and compactions between steps.
    """
    revision = store.revision
    log = store.log
    pin = store.pin(revision)
    try:
        outcomes: list[bool] = []
        yield from _evaluate_slices(store, txn, outcomes, revision)
        yield from _check_path_slices(store, _path(txn, outcomes), revision)
        succeeded = outcomes[0]
        steps = _run_slices(store, _branch(txn, succeeded), iter(outcomes[1:]), revision, txn.is_read_only)
        if not txn.is_read_only:
            steps = store.txn_slices(steps)
        while True:
            if store.log is not log:
                raise errors.StateReplacedError
            try:
                next(steps)
            except StopIteration as stop:
                parts: list[bytes] = stop.value
                break
            yield
    finally:
        store.unpin(pin)
    return [header(revision if txn.is_read_only else store.revision), _SUCCEEDED if succeeded else b"", *parts]


def path_slices(store: Store, txn: Txn) -> Generator[None, None, Iterable[Operation]]:
    """Incrementally compute the operations that a txn would run now. No writes are allowed between steps."""
    outcomes: list[bool] = []
    yield from _evaluate_slices(store, txn, outcomes, store.revision)
    return _path(txn, outcomes)


def _evaluate_slices(store: Store, txn: Txn, outcomes: list[bool], revision: int) -> Generator[None, None, None]:
    """Incremental version of :func:`_evaluate`, at a pinned revision."""
    succeeded = True
    for number, compare in enumerate(txn.compares, 1):
        if number % SLICE_OPERATIONS == 0:
            yield
        if not (yield from _holds_slices(store, compare, revision)):
            succeeded = False
            break
    outcomes.append(succeeded)
    for request in _branch(txn, succeeded):
        if isinstance(request, Txn):
            yield
            yield from _evaluate_slices(store, request, outcomes, revision)


def _holds_slices(store: Store, compare: Compare, revision: int) -> Generator[None, None, bool]:
    if not compare.range_end:
        record = store.get_at(compare.key, revision)
        return _holds_of(compare, () if record is None else (record,))
    found = False
    end = None if compare.range_end == EVERY_KEY else compare.range_end
    with closing(store.record_slices(compare.key, end, revision)) as slices:
        for records in slices:
            if records:
                found = True
                if not _holds_of(compare, records):
                    return False
            yield
    return found or _holds_of(compare, ())


def _check_path_slices(store: Store, requests: Iterable[Operation], current: int) -> Generator[None, None, None]:
    """Incrementally check that all operations on a path can run."""
    unbounded: list[bytes] = []
    revisions: list[int] = []
    left = iter(requests)
    while some := list(islice(left, SLICE_OPERATIONS)):
        _check_path(store, some, unbounded, revisions)
        yield
    _check_revisions(store, revisions, current)


def _run_slices(
    store: Store, requests: Sequence[Operation], outcomes: Iterator[bool], revision: int, reads_only: bool
) -> Generator[None, None, list[bytes]]:
    """Incremental version of :func:`_run`. With ``reads_only``, read at the pinned revision without a write txn."""
    parts: list[bytes] = []
    for start in range(0, len(requests), SLICE_OPERATIONS):
        some = requests[start : start + SLICE_OPERATIONS]
        if start:
            yield
        puts = [request for request in some if isinstance(request, PutRequest)]
        if len(puts) == len(some):
            responses = _put_many(store, puts, revision)
        else:
            responses = yield from _run_one_by_one(store, some, outcomes, revision, reads_only)
        # Single-key responses are small. Join them, because many parts are slow to send.
        whole = join_if_small(responses)
        parts += [whole] if isinstance(whole, bytes) else whole
    return parts


def _put_many(store: Store, requests: Sequence[PutRequest], revision: int) -> list[bytes]:
    """A version of :func:`_run` for puts only, which is twice as fast."""
    keys = [request.key for request in requests]
    head = _header(revision + 1)
    usual = _put_response(revision + 1)
    parts: list[bytes] = []
    for request, key, current in zip(requests, keys, store.decode_current(keys), strict=True):
        replaced: bytes | None
        if request.ignore_value or request.ignore_lease:
            replaced = put_keeping(store, request)
        else:
            replaced = store.put(key, request.value, request.lease, current)
        if replaced is not None and request.prev_kv:
            parts += (_frame(0x12, len(head) + len(replaced)), head, replaced)
        else:
            parts.append(usual)
    return parts


def _run_one_by_one(
    store: Store, requests: Sequence[Operation], outcomes: Iterator[bool], revision: int, reads_only: bool
) -> Generator[None, None, list[bytes]]:
    """Run operations that may each touch many keys. See :func:`_run_slices`."""
    parts: list[bytes] = []
    for request in requests:
        if isinstance(request, RangeRequest):
            options = options_of(request)
            if reads_only and request.revision <= 0:
                reader = store.pinned_range_slices(request.key, request.range_end, options, revision)
            else:
                reader = store.range_slices(request.key, request.range_end, options)
            if request.range_end:
                result = yield from reader
                kvs = yield from joined(result.kvs)
            else:
                result = run(reader)
                kvs = result.kvs
            response = [_header(revision + 1 if store.txn_changes else revision), *kvs, range_tail(result)]
            field = 0x0A
        elif isinstance(request, DeleteRangeRequest) and request.range_end:
            body = yield from delete_range_slices(store, request)
            response = [_header(revision + 1 if store.txn_changes else revision), *body]
            field = 0x1A
        elif isinstance(request, Txn):
            succeeded = next(outcomes)
            yield
            inner = yield from _run_slices(store, _branch(request, succeeded), outcomes, revision, reads_only)
            response = [_EMPTY_HEADER, _SUCCEEDED if succeeded else b"", *inner]
            field = 0x22
        else:
            parts += _run(store, (request,), outcomes, revision)
            continue
        parts += (_frame(field, sum(map(len, response))), *response)
    return parts
