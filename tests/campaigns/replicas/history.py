"""The log, and what the reference state machine held and returned after each entry."""

from __future__ import annotations

from collections.abc import Generator
from functools import lru_cache
from math import inf
from typing import NamedTuple, Self

from kvserver.errors import KvError
from kvserver.mvcc import Store
from kvserver.mvcc.ranges import run
from kvserver.mvcc.records import decode
from kvserver.mvcc.requests import SerializedResponse
from kvserver.node.core.response_headers import HeaderEncoder
from kvserver.node.core.state_machine import LongEntry, StateMachine
from kvserver.node.core.transport import Result
from kvserver.proto.kv_pb2 import KeyValue
from kvserver.proto.rpc_pb2 import RangeRequest, RangeResponse
from kvserver.raft import Entry
from tests.kvserver.auth.lease_model import UncachedChecks


class Row(NamedTuple):
    """A version of a key. The fields are in the order of ``RangeRequest.SortTarget``."""

    key: bytes
    version: int
    create_revision: int
    mod_revision: int
    value: bytes
    lease: int

    @classmethod
    def of(cls, item: KeyValue) -> Self:
        """Convert a message."""
        return cls(item.key, item.version, item.create_revision, item.mod_revision, item.value, item.lease)

    def is_in(self, key: bytes, range_end: bytes) -> bool:
        """Return whether the row is in a range, given in the protocol's convention."""
        if not range_end:
            return self.key == key
        return key <= self.key and (range_end == b"\0" or self.key < range_end)


def new_machine() -> StateMachine:
    """Return an empty state machine."""
    return StateMachine(HeaderEncoder(1, 1), lease_ttl_min_seconds=1, progress_interval_ticks=3)


@lru_cache(maxsize=1024)
def _decode_row(record: bytes) -> Row:
    return Row.of(decode(record))


def live_rows(store: Store) -> dict[bytes, Row]:
    """Return the current keys, without using the read path that is under test. The empty key marks a restore."""
    return {key: _decode_row(record) for key, record in store._live.items() if key}


def state_of(machine: StateMachine) -> dict[str, object]:
    """Return the replicated state, except for old versions, which each replica compacts at its own pace."""
    return {
        "revision": machine.store.revision,
        "compact revision": machine.store.compact_revision,
        "keys": live_rows(machine.store),
        "key order": machine.store._order.range(b"\0", None),
        "leases": machine.lessor.snapshot(),
        "leased keys": {lease.lease_id: sorted(lease.keys) for lease in machine.lessor.all()},
        "users": machine.auth.snapshot(),
    }


def joined(response: SerializedResponse) -> bytes:
    """Return a response in one piece."""
    return response if isinstance(response, bytes) else b"".join(response)


def response_steps(result: Result | LongEntry) -> Generator[None, None, bytes | type[KvError]]:
    """Finish applying an entry, one slice per step. Return its response or the type of its error."""
    if isinstance(result, LongEntry):
        try:
            result = yield from result.steps
        except KvError as error:
            result = error
    return type(result) if isinstance(result, KvError) else joined(result)


def check_equal(what: str, actual: object, expected: object) -> None:
    """Raise ``AssertionError`` with both values if they differ."""
    assert actual == expected, f"wrong {what}:\n  actual:   {actual}\n  expected: {expected}"


class History:
    """The reference. ``responses``, ``states`` and ``hashes`` are by log index; ``rows`` and ``events`` by revision."""

    def __init__(self) -> None:
        self.machine = new_machine()
        self.machine.checks = UncachedChecks(self.machine.auth, self.machine.lessor)
        self.log: list[Entry] = []
        self.responses: dict[int, bytes | type[KvError]] = {}
        self.states = {0: state_of(self.machine)}
        self.hashes = {0: self.machine.store.hash_kv()}
        self.rows: dict[int, dict[bytes, Row]] = {1: {}}
        self.events: dict[int, list[Row]] = {1: []}

    def append(self, data: bytes) -> None:
        """Append an entry to the log, apply it completely, and record the result."""
        machine = self.machine
        store = machine.store
        entry = Entry(1, len(self.log) + 1, 0, data)
        self.log.append(entry)
        self.responses[entry.index] = run(response_steps(machine.apply(entry, None)))
        while machine.jobs:
            run(machine.jobs.pop().steps)
        machine.applied_index = entry.index
        self.states[entry.index] = state_of(machine)
        self.hashes[entry.index] = store.hash_kv()
        if store.revision in self.rows:
            check_equal("keys at an unchanged revision", live_rows(store), self.rows[store.revision])
            return
        self.rows[store.revision] = live_rows(store)
        written = store.log.get(store.revision)
        records = [written] if isinstance(written, bytes) else written
        self.events[store.revision] = [_decode_row(record) for record in records]

    def check_read(self, request: RangeRequest, response: RangeResponse, revision: int) -> None:
        """Check the response to a read that was served at this revision."""
        rows = self.rows[request.revision or revision].values()
        in_range = sorted(row for row in rows if row.is_in(request.key, request.range_end))
        expected = [
            row
            for row in in_range
            if request.min_mod_revision <= row.mod_revision <= (request.max_mod_revision or inf)
            and request.min_create_revision <= row.create_revision <= (request.max_create_revision or inf)
        ]
        expected.sort(key=lambda row: row[request.sort_target], reverse=request.sort_order == RangeRequest.DESCEND)
        check_equal("rows of a read", list(map(Row.of, response.kvs)), expected[: request.limit or None])
        check_equal("count of a read", response.count, len(in_range))
