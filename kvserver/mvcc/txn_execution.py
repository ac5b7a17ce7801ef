"""Txn execution: evaluates compares and runs operations at one main revision.

For a txn that passed ``txn.check_txn``, two things are established before anything is written:
1. The path. All compares, including nested ones, see the state before the txn, so the branches are known up front.
2. That every operation on the path can run: leases exist, keys needed by ``ignore_*`` exist, and revisions are neither
   in the future nor compacted.

A large txn runs incrementally, in batches that are passed to the same functions that run a small txn in one step.

As in etcd, inner responses have a header with only the revision, and a nested txn has an empty header.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import closing
from functools import lru_cache
from itertools import repeat
from typing import TypeAlias

from kvserver import errors
from kvserver.mvcc.columns import Columns
from kvserver.mvcc.records import decode
from kvserver.mvcc.requests import (
    ONE_DELETED,
    ChargePart,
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
from kvserver.mvcc.txn import BATCH_OPERATIONS, SLICE_OPERATIONS, Operation, Txn
from kvserver.proto.conventions import EVERY_KEY, VARINT_BYTES_MAX, varint
from kvserver.proto.kv_pb2 import KeyValue
from kvserver.proto.rpc_pb2 import Compare, DeleteRangeRequest, PutRequest, RangeRequest

# -- choosing the branches --------------------------------------------------------------------------------------------


def _evaluate(store: Store, txn: Txn, revision: int, outcomes: list[bool], path: list[Operation]) -> None:
    """Evaluate the compares of a txn and its nested txns to determine the path.

    Args:
        store: The store.
        txn: The txn to evaluate.
        revision: The store revision before the txn.
        outcomes: Receives this txn's outcome, then those of the nested txns on the chosen branch, in order.
        path: Receives the operations to run, with nested txns flattened.
    """
    succeeded = True
    for compare in txn.compares:
        if not compare_holds(store, compare, revision):
            succeeded = False
            break
    outcomes.append(succeeded)
    requests = txn.success if succeeded else txn.failure
    if txn.is_nested:
        _evaluate_branch(store, requests, revision, outcomes, path)
    else:
        path += requests


def _evaluate_branch(
    store: Store, requests: list[Operation], revision: int, outcomes: list[bool], path: list[Operation]
) -> None:
    for request in requests:
        if type(request) is Txn:
            _evaluate(store, request, revision, outcomes, path)
        else:
            path.append(request)


def _may_fail(store: Store, txn: Txn) -> bool:
    """Return whether an operation on any branch may be unable to run, so that the path must be checked."""
    summary = txn.summary
    for lease in summary.leases:
        if not store.leases.exists(lease):
            return True
    return not summary.is_plain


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
        if type(request) is PutRequest:
            if request.ignore_value or request.ignore_lease:
                key = request.key
                if store.get(key) is None or any(key >= start for start in unbounded):
                    raise errors.KeyNotFoundError
            if request.lease and not store.leases.exists(request.lease):
                raise errors.LeaseNotFoundError
        elif type(request) is RangeRequest:
            if request.revision:
                revisions.append(request.revision)
        elif type(request) is DeleteRangeRequest and request.range_end == EVERY_KEY:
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


_FIELDS: dict[int, str] = {
    Compare.VERSION: "version",
    Compare.CREATE: "create_revision",
    Compare.MOD: "mod_revision",
    Compare.VALUE: "value",
    Compare.LEASE: "lease",
}
"""Field names by compare target. Compare and KeyValue use the same names."""

_VALUE = Compare.VALUE
_byte_size = RangeRequest.ByteSize

_RESULTS: dict[int, Callable[[int | bytes, int | bytes], bool]] = {
    Compare.EQUAL: operator.eq,
    Compare.NOT_EQUAL: operator.ne,
    Compare.GREATER: operator.gt,
    Compare.LESS: operator.lt,
}


def compare_holds(store: Store, compare: Compare, revision: int) -> bool:
    """Evaluate a compare at ``revision``, which must be the current one for a range."""
    if range_end := compare.range_end:
        return _holds_of(compare, store.records(compare.key, range_end))
    record = store.get(compare.key) if revision == store.revision else store.get_at(compare.key, revision)
    return _compare(compare, None if record is None else decode(record))


def _holds_of(compare: Compare, records: Sequence[bytes]) -> bool:
    """Evaluate a compare for all keys of a range. An empty range counts as one missing key."""
    # Test the first key alone, because it often settles the result, as when a lock asks whether any key in its queue
    # has a lease.
    if not _compare(compare, decode(records[0]) if records else None):
        return False
    if len(records) <= 1:
        return True
    holds = _RESULTS.get(compare.result)
    field = _FIELDS.get(compare.target)
    if holds is None or field is None:
        # With an unknown operator or target, the result is the same for every key, and the first key has passed.
        return True
    return all(map(holds, Columns(records).of(field), repeat(getattr(compare, field))))


def _compare(compare: Compare, current: KeyValue | None) -> bool:
    """Evaluate a compare for one key. All numbers of a missing key are 0."""
    target = compare.target
    # Any comparison with the value of a missing key fails. In protobuf, a missing value could not be distinguished from
    # an empty one.
    if current is None and target == _VALUE:
        return False
    holds = _RESULTS.get(compare.result)
    if holds is None:
        return True
    field = _FIELDS.get(target)
    if field is None:
        return holds(0, 0)
    return holds(0 if current is None else getattr(current, field), getattr(compare, field))


# -- running ----------------------------------------------------------------------------------------------------------


def execute(store: Store, txn: Txn, header: Header, *, responds: bool = True) -> SerializedResponse:
    """Run a txn that passed ``txn.check_txn`` and return the serialized response. Hot path (benchmark ``txn``).

    Unless it ``responds``, the reads are skipped, and the result must not be used.

    Raises:
        KeyNotFoundError, LeaseNotFoundError, FutureRevisionError, CompactedError: An operation on the path cannot run.
        Nothing was written.
    """
    revision = store.revision
    outcomes: list[bool] = []
    path: list[Operation] = []
    _evaluate(store, txn, revision, outcomes, path)
    succeeded = outcomes[0]
    requests = txn.success if succeeded else txn.failure
    if _may_fail(store, txn):
        revisions: list[int] = []
        _check_path(store, path, [], revisions)
        _check_revisions(store, revisions, revision)
    elif len(requests) == 1 and type(request := requests[0]) is PutRequest and not request.prev_kv:
        # Fast path for most conditional writes: a single put needs no write txn.
        store.put(request.key, request.value, request.lease)
        return header(revision + 1) + (_SUCCEEDED if succeeded else b"") + _put_response(revision + 1)
    if not responds:
        requests = [request for request in path if type(request) is not RangeRequest]
    store.begin()
    try:
        parts = _run(store, requests, iter(outcomes[1:]), revision)
    finally:
        store.end()
    return join_if_small([header(store.revision), _SUCCEEDED if succeeded else b"", *parts])


_SUCCEEDED = b"\x10\x01"
_COUNT_ONE = b"\x20\x01"


def _run(store: Store, requests: Iterable[Operation], outcomes: Iterator[bool], revision: int) -> list[bytes]:
    """Run operations in the open txn and return their serialized TxnResponse entries, in parts.

    Args:
        store: A store with an open write txn, or with ``revision`` pinned if the operations only read.
        requests: A branch of a txn.
        outcomes: The outcomes of the nested txns. See :func:`_evaluate`.
        revision: The store revision before the txn.
    """
    parts: list[bytes] = []
    put_response = _put_response(revision + 1)
    # This collects consecutive deletes of existing keys, because deleting them together is cheaper.
    deleting: dict[bytes, None] = {}
    for request in requests:
        if type(request) is DeleteRangeRequest and not (request.range_end or request.prev_kv):
            key = request.key
            if key not in deleting and store.get(key) is not None:
                deleting[key] = None
                continue
        if deleting:
            parts.append(_delete_together(store, deleting, revision))
        if type(request) is Txn:
            if next(outcomes):
                response = [_EMPTY_HEADER, _SUCCEEDED, *_run(store, request.success, outcomes, revision)]
            else:
                response = [_EMPTY_HEADER, *_run(store, request.failure, outcomes, revision)]
            field = 0x22
        elif type(request) is PutRequest:
            replaced: bytes | None
            if request.ignore_value or request.ignore_lease:
                replaced = put_keeping(store, request)
            else:
                replaced = store.put(request.key, request.value, request.lease)
            if replaced is None or not request.prev_kv:
                parts.append(put_response)
                continue
            response = [_header(revision + 1), replaced]
            field = 0x12
        elif type(request) is DeleteRangeRequest:
            deleted = store.delete_range(request.key, request.range_end)
            head = _header(revision + 1 if store.txn_changes else revision)
            response = [head, *delete_range_body(deleted, request.prev_kv)]
            field = 0x1A
        else:
            assert type(request) is RangeRequest
            current = revision + 1 if store.txn_changes else revision
            key = request.key
            # Fast path: the request's size shows that no field but the key is set.
            if _byte_size(request) == 2 + len(key):
                record = store.get(key) if current >= store.revision else store.get_at(key, current)
                response = [_header(current)] if record is None else [_header(current), record, _COUNT_ONE]
            else:
                result = store.range(key, request.range_end, options_of(request), current)
                response = [_header(current), *result.kvs, range_tail(result)]
            field = 0x0A
        size = sum(map(len, response))
        if size < _JOINED_BYTES_MAX:
            parts.append(_frame(field, size) + b"".join(response))
        else:
            parts += (_frame(field, size), *response)
    if deleting:
        parts.append(_delete_together(store, deleting, revision))
    return parts


def _delete_together(store: Store, keys: dict[bytes, None], revision: int) -> bytes:
    """Delete existing keys in the open txn, empty ``keys``, and return the responses to their deletes."""
    deleted = store.delete_keys(keys)
    keys.clear()
    return _delete_response(revision + 1) * len(deleted)


_JOINED_BYTES_MAX = 16_384
"""A larger inner response stays in parts, so that a step does not copy many large values."""

_EMPTY_HEADER = b"\x0a\x00"
"""The header of a nested txn's response, as in etcd."""


@lru_cache(maxsize=1024)
def _frame(field: int, size: int) -> bytes:
    """Return the framing that precedes an inner response of ``size`` bytes."""
    length = varint(size)
    return b"\x1a%b%c%b" % (varint(1 + len(length) + size), field, length)


@lru_cache(maxsize=4)
def _header(revision: int) -> bytes:
    """Encode the header of an inner response, which holds only the txn's current revision."""
    number = varint(revision)
    return b"\x0a%c\x18%b" % (1 + len(number), number)


_PUT_RESPONSE_HEADS = tuple(
    b"\x1a%c\x12%c\x0a%c\x18" % (size + 5, size + 3, size + 1) for size in range(VARINT_BYTES_MAX + 1)
)
"""The bytes before the revision in the inner response to a put, by the size of the revision."""


def _put_response(revision: int) -> bytes:
    """Encode the inner response to a put without ``prev_kv``."""
    number = varint(revision)
    return _PUT_RESPONSE_HEADS[len(number)] + number


@lru_cache(maxsize=1)
def _delete_response(revision: int) -> bytes:
    """Encode the inner response to a delete of one key without ``prev_kv``."""
    response = _header(revision) + ONE_DELETED
    return _frame(0x1A, len(response)) + response


# -- large txns -------------------------------------------------------------------------------------------------------


def touches_more(store: Store, txn: Txn, limit: int) -> bool:
    """Cheaply estimate whether a txn touches more than ``limit`` keys and should run incrementally."""
    return touched_keys(store, txn, limit) > limit


def touched_keys(store: Store, txn: Txn, limit: int) -> int:
    """Cheaply estimate the number of keys in a txn's ranges. Counting stops above ``limit``."""
    if txn.length > limit:
        # Return early, because estimating thousands of ranges would itself be slow.
        return txn.length
    keys = 0
    for request in txn.summary.ranges:
        size = store.estimate(request.key, request.range_end)
        # Refine a read's estimate with its options. Skip that step if the range is empty and is read at the current
        # revision: the options cannot raise an estimate of 0, and unpacking them costs more than the estimate itself.
        if type(request) is RangeRequest and (size or request.revision):
            size = store.estimate(request.key, request.range_end, options_of(request))
        keys += size
        if keys > limit:
            break
    return keys


def execute_slices(
    store: Store, txn: Txn, header: Header, charge: ChargePart | None = None
) -> Generator[None, None, SerializedResponse]:
    """Incremental version of :func:`execute`, with the same errors.

    A writing txn has the restrictions of ``Store.txn_slices``. A read-only txn sees the state as of the first step,
    regardless of writes and compactions between steps.
    """
    revision = store.revision
    log = store.log
    pin = store.pin(revision)
    try:
        outcomes: list[bool] = []
        path: list[Operation] = []
        yield from _evaluate_slices(store, txn, revision, outcomes, path)
        if len(txn.summary.leases) > SLICE_OPERATIONS or _may_fail(store, txn):
            yield from _check_path_slices(store, path, revision)
        succeeded = outcomes[0]
        steps = _run_slices(store, txn, succeeded, iter(outcomes[1:]), revision, charge)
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


def path_slices(store: Store, txn: Txn) -> Generator[None, None, list[Operation]]:
    """Incrementally compute the operations that a txn would run now. No writes are allowed between steps."""
    path: list[Operation] = []
    yield from _evaluate_slices(store, txn, store.revision, [], path)
    return path


_Large: TypeAlias = Txn | RangeRequest | DeleteRangeRequest
"""An operation that may need several steps."""


def _batches(txn: Txn, succeeded: bool) -> Iterator[list[Operation] | _Large]:
    """Split a branch into lists of operations that run in one step, and single large operations."""
    requests = txn.success if succeeded else txn.failure
    if not (txn.is_nested or txn.has_ranges):
        yield from (requests[start : start + SLICE_OPERATIONS] for start in range(0, len(requests), SLICE_OPERATIONS))
        return
    batch: list[Operation] = []
    length = 0
    for request in requests:
        # An operation that may touch many keys gets a batch of its own, so that it can be run in slices.
        if (type(request) is Txn and (request.has_ranges or request.length > BATCH_OPERATIONS)) or (
            (type(request) is RangeRequest or type(request) is DeleteRangeRequest) and request.range_end
        ):
            if batch:
                yield batch
                batch = []
                length = 0
            yield request
            continue
        batch.append(request)
        length += 1 + request.length if type(request) is Txn else 1
        if length >= BATCH_OPERATIONS:
            yield batch
            batch = []
            length = 0
    if batch:
        yield batch


def _evaluate_slices(
    store: Store, txn: Txn, revision: int, outcomes: list[bool], path: list[Operation]
) -> Generator[None, None, None]:
    """Incremental version of :func:`_evaluate`, at a pinned revision."""
    succeeded = True
    for number, compare in enumerate(txn.compares, 1):
        if number % SLICE_OPERATIONS == 0:
            yield
        if compare.range_end:
            succeeded = yield from _holds_slices(store, compare, revision)
        else:
            succeeded = compare_holds(store, compare, revision)
        if not succeeded:
            break
    outcomes.append(succeeded)
    if not txn.is_nested:
        path += txn.success if succeeded else txn.failure
        return
    for some in _batches(txn, succeeded):
        yield
        if isinstance(some, list):
            _evaluate_branch(store, some, revision, outcomes, path)
        elif isinstance(some, Txn):
            yield from _evaluate_slices(store, some, revision, outcomes, path)
        else:
            path.append(some)


def _holds_slices(store: Store, compare: Compare, revision: int) -> Generator[None, None, bool]:
    """Incrementally evaluate the compare of a range."""
    found = False
    end = None if compare.range_end == EVERY_KEY else compare.range_end
    with closing(store.record_slices(compare.key, end, revision, first_keys=1)) as slices:
        for records in slices:
            if records:
                found = True
                if not _holds_of(compare, records):
                    return False
            yield
    return found or _holds_of(compare, ())


def _check_path_slices(store: Store, path: list[Operation], current: int) -> Generator[None, None, None]:
    """Incrementally check that all operations on a path can run."""
    unbounded: list[bytes] = []
    revisions: list[int] = []
    for start in range(0, len(path), SLICE_OPERATIONS):
        _check_path(store, path[start : start + SLICE_OPERATIONS], unbounded, revisions)
        yield
    _check_revisions(store, revisions, current)


def _run_slices(
    store: Store, txn: Txn, succeeded: bool, outcomes: Iterator[bool], revision: int, charge: ChargePart | None
) -> Generator[None, None, list[bytes]]:
    """Incremental version of :func:`_run`, for a branch of a txn."""
    parts: list[bytes] = []
    for number, some in enumerate(_batches(txn, succeeded)):
        if number:
            yield
        if isinstance(some, list):
            responses = _run(store, some, outcomes, revision)
            if charge is not None:
                charge(sum(map(len, responses)))
        else:
            responses = yield from _run_large(store, some, outcomes, revision, charge)
        # Join small responses, because sending many small parts is slow.
        whole = join_if_small(responses)
        parts += [whole] if isinstance(whole, bytes) else whole
    return parts


def _run_large(
    store: Store, request: _Large, outcomes: Iterator[bool], revision: int, charge: ChargePart | None
) -> Generator[None, None, list[bytes]]:
    """Incrementally run a large operation and return its TxnResponse entry in parts."""
    if isinstance(request, Txn):
        succeeded = next(outcomes)
        yield
        inner = yield from _run_slices(store, request, succeeded, outcomes, revision, charge)
        response = [_EMPTY_HEADER, _SUCCEEDED if succeeded else b"", *inner]
        field = 0x22
    elif isinstance(request, RangeRequest):
        current = revision + 1 if store.txn_changes else revision
        result = yield from store.range_slices(request.key, request.range_end, options_of(request), current)
        kvs = yield from joined(result.kvs, charge)
        response = [_header(current), *kvs, range_tail(result)]
        field = 0x0A
    else:
        body = yield from delete_range_slices(store, request)
        response = [_header(revision + 1 if store.txn_changes else revision), *body]
        field = 0x1A
    return [_frame(field, sum(map(len, response))), *response]
