"""Response types: key-values, results and watch events.

They are immutable wrappers around protobuf messages and convert fields on access, since most fields are never read.
Keys have the client's namespace stripped.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import TYPE_CHECKING, Protocol, TypeAlias, overload

from kvserver.proto import kv_pb2, rpc_pb2
from recipes._runtime.lifecycle import any_thread
from recipes._runtime.serialization import Model, parse_model
from recipes.client.key_ranges import to_text
from recipes.client.tracked_lease_id import TrackedLeaseId

Json: TypeAlias = "str | int | float | bool | list[Json] | dict[str, Json] | None"
"""Any JSON value."""


class HasLease(Protocol):
    """An object with a lease, such as a session."""

    @property
    def lease_id(self) -> int:
        """The lease's id."""
        ...


LeaseLike: TypeAlias = int | HasLease
"""A lease ID, or an object that has one."""


unnamed_leases: set[int] = set()
"""Lock leases whose ID the program has never read or used, so it cannot have attached a key to them."""


def lease_id_of(lease: LeaseLike | None, key: bytes = b"") -> int:
    """Return the id of a lease, 0 for none. ``key`` is the absolute key that is about to be attached to it."""
    if lease is None:
        return 0
    lease_id = lease if isinstance(lease, int) else lease.lease_id
    unnamed_leases.discard(lease_id)
    if key and isinstance(lease_id, TrackedLeaseId):
        return lease_id.attach(key)
    return lease_id


class Payload:
    """Decodes the ``value`` of a key, a job or a message."""

    __slots__ = ()

    # The property exists only for type checkers. At run time, a dataclass that inherited it would mistake it for the
    # default of its field `value`.
    if TYPE_CHECKING:

        @property
        def value(self) -> bytes:
            """The value as bytes."""

    @property
    def text(self) -> str:
        """The value decoded as UTF-8.

        Raises:
            UnicodeDecodeError: the value is not valid UTF-8.
        """
        return self.value.decode()

    @overload
    def json(self) -> Json: ...

    @overload
    def json(self, model: type[Model]) -> Model: ...

    @any_thread
    def json(self, model: type[Model] | None = None) -> Json | Model:
        """Return the value parsed as JSON.

        Args:
            model: A pydantic model or dataclass to parse into, instead of dicts and lists.

        Raises:
            ValueError: the value is not valid JSON or does not match the model.
        """
        if model is not None:
            return parse_model(self.value, model)
        parsed: Json = json.loads(self.value)
        return parsed


class KeyValue(Payload):
    """A key with its value, revisions and lease."""

    __slots__ = ("_cut", "_raw")

    def __init__(self, raw: kv_pb2.KeyValue, cut: int = 0) -> None:
        self._raw = raw
        self._cut = cut

    @property
    def key(self) -> str:
        """The key as text."""
        return to_text(self._raw.key[self._cut :])

    @property
    def raw_key(self) -> bytes:
        """The key as bytes."""
        return self._raw.key[self._cut :]

    @property
    def value(self) -> bytes:
        """The value as bytes."""
        return self._raw.value

    @property
    def create_revision(self) -> int:
        """The revision at which the key was most recently created."""
        return self._raw.create_revision

    @property
    def mod_revision(self) -> int:
        """The revision at which the key was last changed."""
        return self._raw.mod_revision

    @property
    def version(self) -> int:
        """The number of writes to the key since it was created."""
        return self._raw.version

    @property
    def lease_id(self) -> int:
        """The ID of the lease attached to the key; 0 if there is none."""
        return self._raw.lease

    def __eq__(self, other: object) -> bool:
        return isinstance(other, KeyValue) and self._raw == other._raw

    def __hash__(self) -> int:
        return hash((self._raw.key, self._raw.mod_revision))

    def __repr__(self) -> str:
        return f"KeyValue({self.key!r}, {self.value!r}, mod_revision={self.mod_revision})"


class RangeResult:
    """The key-values of a range. Supports ``len()``, iteration and indexing."""

    __slots__ = ("_cut", "_raw")

    def __init__(self, raw: rpc_pb2.RangeResponse, cut: int) -> None:
        self._raw = raw
        self._cut = cut

    @property
    def revision(self) -> int:
        """The store's revision at the time of the response."""
        return self._raw.header.revision

    @property
    def count(self) -> int:
        """The total number of keys in the range, regardless of the limit."""
        return self._raw.count

    @property
    def more(self) -> bool:
        """Whether the limit truncated the result."""
        return self._raw.more

    @property
    def first(self) -> KeyValue | None:
        """The first key-value, or None if the result is empty."""
        return KeyValue(self._raw.kvs[0], self._cut) if self._raw.kvs else None

    def __len__(self) -> int:
        return len(self._raw.kvs)

    def __iter__(self) -> Iterator[KeyValue]:
        cut = self._cut
        return (KeyValue(raw, cut) for raw in self._raw.kvs)

    @overload
    def __getitem__(self, index: int) -> KeyValue: ...

    @overload
    def __getitem__(self, index: slice) -> list[KeyValue]: ...

    def __getitem__(self, index: int | slice) -> KeyValue | list[KeyValue]:
        if isinstance(index, slice):
            return [KeyValue(raw, self._cut) for raw in self._raw.kvs[index]]
        return KeyValue(self._raw.kvs[index], self._cut)

    def __repr__(self) -> str:
        return f"RangeResult({list(self)!r}, revision={self.revision}, count={self.count})"


class PutResult:
    """The result of a put."""

    __slots__ = ("_cut", "_raw")

    def __init__(self, raw: rpc_pb2.PutResponse, cut: int) -> None:
        self._raw = raw
        self._cut = cut

    @property
    def revision(self) -> int:
        """The revision of the write."""
        return self._raw.header.revision

    @property
    def previous(self) -> KeyValue | None:
        """The previous key-value, if it was requested and existed."""
        return KeyValue(self._raw.prev_kv, self._cut) if self._raw.HasField("prev_kv") else None

    def __repr__(self) -> str:
        return f"PutResult(revision={self.revision})"


class DeleteResult:
    """The result of a delete."""

    __slots__ = ("_cut", "_raw")

    def __init__(self, raw: rpc_pb2.DeleteRangeResponse, cut: int) -> None:
        self._raw = raw
        self._cut = cut

    @property
    def revision(self) -> int:
        """The store's revision after the delete."""
        return self._raw.header.revision

    @property
    def deleted(self) -> int:
        """The number of deleted keys."""
        return self._raw.deleted

    @property
    def previous(self) -> tuple[KeyValue, ...]:
        """The deleted key-values, if they were requested."""
        return tuple(KeyValue(raw, self._cut) for raw in self._raw.prev_kvs)

    def __repr__(self) -> str:
        return f"DeleteResult(deleted={self.deleted}, revision={self.revision})"


class TxnResult:
    """The result of a txn. Truthy if its conditions were true.

    Attributes:
        succeeded: True if ``then`` ran, False if ``otherwise`` ran.
        revision: The store's revision after the txn, which is the revision of its writes, if any.
        responses: One result for each operation that ran.
    """

    __slots__ = ("_raw", "responses", "revision", "succeeded")

    def __init__(self, raw: rpc_pb2.TxnResponse, cut: int, revision: int = 0) -> None:
        self._raw = raw
        self.succeeded: bool = raw.succeeded
        self.revision: int = raw.header.revision or revision
        self.responses: tuple[PutResult | RangeResult | DeleteResult | TxnResult, ...] = tuple(
            _response(op, cut, self.revision) for op in raw.responses
        )

    def __bool__(self) -> bool:
        return self.succeeded

    def range(self, index: int) -> RangeResult:
        """Return the result of the ``Get`` at ``index``.

        Raises:
            TypeError: the operation at that index was not a ``Get``.
        """
        response = self.responses[index]
        if not isinstance(response, RangeResult):
            raise TypeError(f"operation {index} of the txn is not a Get: it returned {type(response).__name__}")
        return response

    def __repr__(self) -> str:
        return f"TxnResult(succeeded={self.succeeded}, revision={self.revision}, responses={self.responses!r})"


def _response(op: rpc_pb2.ResponseOp, cut: int, revision: int) -> PutResult | RangeResult | DeleteResult | TxnResult:
    """Return one operation's result; servers may leave the inner headers out, the revision is the txn's."""
    kind = op.WhichOneof("response")
    if kind == "response_range":
        op.response_range.header.revision = revision
        return RangeResult(op.response_range, cut)
    if kind == "response_put":
        op.response_put.header.revision = revision
        return PutResult(op.response_put, cut)
    if kind == "response_delete_range":
        op.response_delete_range.header.revision = revision
        return DeleteResult(op.response_delete_range, cut)
    return TxnResult(op.response_txn, cut, revision)


class WatchEvent:
    """One change to one key."""

    __slots__ = ("_cut", "_raw")

    def __init__(self, raw: kv_pb2.Event, cut: int = 0) -> None:
        self._raw = raw
        self._cut = cut

    @property
    def is_put(self) -> bool:
        """Whether the key was written."""
        return self._raw.type == kv_pb2.Event.PUT

    @property
    def is_delete(self) -> bool:
        """Whether the key was deleted, directly or because its lease ended."""
        return self._raw.type == kv_pb2.Event.DELETE

    @property
    def is_create(self) -> bool:
        """Whether this event created the key."""
        return self.is_put and self._raw.kv.version == 1

    @property
    def item(self) -> KeyValue:
        """The key-value after the change. For a delete, only ``key`` and ``mod_revision`` are set."""
        return KeyValue(self._raw.kv, self._cut)

    @property
    def previous(self) -> KeyValue | None:
        """The previous key-value, if it was requested (``previous=True``), existed and has not been compacted."""
        return KeyValue(self._raw.prev_kv, self._cut) if self._raw.HasField("prev_kv") else None

    @property
    def key(self) -> str:
        """The key as text."""
        return to_text(self._raw.kv.key[self._cut :])

    @property
    def value(self) -> bytes:
        """The value as bytes, empty after a deletion."""
        return self._raw.kv.value

    @property
    def text(self) -> str:
        """The value as UTF-8 text."""
        return self._raw.kv.value.decode()

    @property
    def revision(self) -> int:
        """The revision of the change."""
        return self._raw.kv.mod_revision

    def __eq__(self, other: object) -> bool:
        return isinstance(other, WatchEvent) and self._raw == other._raw

    def __hash__(self) -> int:
        return hash((self._raw.kv.key, self._raw.kv.mod_revision))

    def __repr__(self) -> str:
        kind = "delete" if self.is_delete else "put"
        return f"WatchEvent({kind} {self.key!r} {self.value!r}, revision={self.revision})"
