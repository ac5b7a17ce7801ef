"""Range options, and how fetched records become a range result.

The protocol defines the order: fetch, filter by revision, sort, limit. ``count`` is the number of keys in the range,
ignoring filters and the limit. ``more`` means that the limit truncated the result. Sort ties stay in key order.
"""

from __future__ import annotations

import heapq
from collections.abc import Generator, Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import NamedTuple, TypeAlias, TypeVar

from kvserver.limits import MVCC_SLICE_RECORDS as SLICE_RECORDS
from kvserver.mvcc.columns import Columns
from kvserver.mvcc.records import without_values
from kvserver.proto.rpc_pb2 import RangeRequest

# These constants are bound once, because looking up an attribute of a protobuf class is slow.
_DESCEND = RangeRequest.DESCEND
_KEY = RangeRequest.KEY


class RangeOptions(NamedTuple):
    """The fields of a RangeRequest other than the key range."""

    limit: int = 0
    revision: int = 0
    sort_order: int = RangeRequest.NONE
    sort_target: int = RangeRequest.KEY
    keys_only: bool = False
    count_only: bool = False
    min_mod_revision: int = 0
    max_mod_revision: int = 0
    min_create_revision: int = 0
    max_create_revision: int = 0

    @property
    def filtered(self) -> bool:
        """Whether a revision filter is set."""
        return bool(
            self.min_mod_revision or self.max_mod_revision or self.min_create_revision or self.max_create_revision
        )

    @property
    def backwards(self) -> bool:
        """Whether the result is in descending key order."""
        return self.sort_order == _DESCEND and self.sort_target == _KEY

    def fetched_of(self, count: int) -> int:
        """Return the maximum number of keys to fetch from a range of ``count`` keys."""
        if self.count_only:
            return 0
        if 0 < self.limit < count and self.sort_target == _KEY and not self.filtered:
            return self.limit
        return count


@dataclass(slots=True)
class RangeResult:
    """A range result: the ordered records, the number of keys in the range, and whether the limit truncated it."""

    kvs: list[bytes]
    count: int
    more: bool


_Result = TypeVar("_Result")
_Item: TypeAlias = tuple[int | bytes, int, bytes]


def run(slices: Generator[None, None, _Result]) -> _Result:
    """Run an incremental operation to completion and return its result."""
    while True:
        try:
            next(slices)
        except StopIteration as stop:
            result: _Result = stop.value
            return result


_SORT_FIELDS: dict[int, str] = {
    RangeRequest.VERSION: "version",
    RangeRequest.CREATE: "create_revision",
    RangeRequest.MOD: "mod_revision",
    RangeRequest.VALUE: "value",
}

_REVISION_MAX = 2**63 - 1


class RangeBuilder:
    """Filters, sorts and limits records that arrive in slices, in key order or reversed for ``options.backwards``."""

    def __init__(self, options: RangeOptions) -> None:
        self._options = options
        self._found: list[bytes] = []
        self._matched = 0
        self._taken = 0
        # One sorted run of (field, position, record) per slice, at most ``limit`` long and stored in reverse.
        self._runs: list[list[_Item]] = []
        self._descending = options.sort_order == _DESCEND
        self._field = _SORT_FIELDS.get(options.sort_target)

    @property
    def full(self) -> bool:
        """Whether further records can change only the result's count."""
        options = self._options
        if options.count_only:
            return True
        # With a filter, it takes one extra match to know that the limit truncates the result.
        return 0 < options.limit <= len(self._found) - options.filtered

    def take(self, records: list[bytes]) -> None:
        """Add the next slice of records."""
        options = self._options
        if options.count_only:
            return
        if self._field is not None:
            self._add_run(records, self._field)
            return
        if options.filtered:
            records = _filtered(records, options)
        self._found += records
        self._matched += len(records)

    def _add_run(self, records: list[bytes], field: str) -> None:
        """Filter, sort and limit one slice."""
        options = self._options
        columns = Columns(records)
        places = _matches(columns, len(records), options)
        if not places:
            return
        values = columns.of(field)
        # A limit of 1 needs no sort. Locks use such reads to find the holder, or a waiter's predecessor.
        if options.limit == 1:
            best = max if self._descending else min
            kept = [best(places, key=values.__getitem__)]
        else:
            kept = sorted(places, key=values.__getitem__, reverse=self._descending)
            if options.limit > 0:
                del kept[options.limit :]
        # Negate positions for a descending sort, so that ties stay in key order when runs are merged.
        step = -1 if self._descending else 1
        self._runs.append([(values[place], step * (self._taken + place), records[place]) for place in reversed(kept)])
        self._taken += len(records)
        self._matched += len(places)

    def result(self, count: int) -> Generator[None, None, RangeResult]:
        """Build the result incrementally.

        Args:
            count: The number of keys in the range.
        """
        options = self._options
        if options.count_only:
            return RangeResult([], count, False)
        limit = max(0, options.limit)
        # The fetch may already have applied the limit, in which case only the count shows that there is more.
        more = 0 < limit < (self._matched if options.filtered else count)
        records = self._found
        if self._field is None:
            if limit:
                del records[limit:]
        elif len(self._runs) == 1:
            records = [item[2] for item in reversed(self._runs[0])]
        else:
            merged = heapq.merge(*map(_drain, self._runs), reverse=self._descending)
            while (not limit or len(records) < limit) and (part := list(islice(merged, SLICE_RECORDS))):
                records += [item[2] for item in part]
                yield
            if limit:
                del records[limit:]
        if options.keys_only:
            for start in range(0, len(records), SLICE_RECORDS):
                records[start : start + SLICE_RECORDS] = without_values(records[start : start + SLICE_RECORDS])
                if start:
                    yield
        return RangeResult(records, count, more)


def shaped(records: list[bytes], count: int, options: RangeOptions) -> RangeResult:
    """Filter, sort and limit fetched records in one step. ``count`` is the number of keys in the range."""
    if options.count_only or not records:
        return RangeResult([], count, False)
    if options.sort_target != _KEY:
        builder = RangeBuilder(options)
        builder.take(records)
        return run(builder.result(count))
    matched = count
    if options.filtered:
        records = _filtered(records, options)
        matched = len(records)
    more = 0 < options.limit < matched
    if more:
        del records[options.limit :]
    return RangeResult(without_values(records) if options.keys_only else records, count, more)


def _drain(run: list[_Item]) -> Iterator[_Item]:
    """Pop and yield a run's items from the end. Freeing all runs at once would block the event loop."""
    while run:
        yield run.pop()


def _filtered(records: list[bytes], options: RangeOptions) -> list[bytes]:
    return list(map(records.__getitem__, _matches(Columns(records), len(records), options)))


def _matches(columns: Columns, count: int, options: RangeOptions) -> Sequence[int]:
    """Return the positions of the records that pass the revision filters."""
    places: Sequence[int] = range(count)
    for field, low, high in (
        ("mod_revision", options.min_mod_revision, options.max_mod_revision),
        ("create_revision", options.min_create_revision, options.max_create_revision),
    ):
        if low or high:
            revisions = columns.numbers(field)
            high = high or _REVISION_MAX
            places = [place for place in places if low <= revisions[place] <= high]
    return places
