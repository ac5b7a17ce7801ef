"""The parts of a txn: conditions and operations.

Conditions use Python's comparison operators, as in ``Version("k") == 0``. A txn evaluates all its conditions and then
runs either ``then`` or ``otherwise``, atomically and at one revision.

>>> condition = Version("k") == 0
>>> condition
Version('k') == 0
>>> ModRevision("k") > 7
ModRevision('k') > 7
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import ClassVar, Literal, TypeAlias

from kvserver.proto import rpc_pb2
from kvserver.proto.conventions import prefix_end
from recipes._runtime.serialization import Storable, to_value
from recipes.client.key_ranges import resolve, to_bytes
from recipes.client.types import LeaseLike, lease_id_of

SortBy: TypeAlias = Literal["key", "version", "create", "mod", "value"]

_TARGETS: dict[str, rpc_pb2.RangeRequest.SortTarget.ValueType] = {
    "key": rpc_pb2.RangeRequest.KEY,
    "version": rpc_pb2.RangeRequest.VERSION,
    "create": rpc_pb2.RangeRequest.CREATE,
    "mod": rpc_pb2.RangeRequest.MOD,
    "value": rpc_pb2.RangeRequest.VALUE,
}
_RESULTS: dict[str, rpc_pb2.Compare.CompareResult.ValueType] = {
    "==": rpc_pb2.Compare.EQUAL,
    "!=": rpc_pb2.Compare.NOT_EQUAL,
    ">": rpc_pb2.Compare.GREATER,
    "<": rpc_pb2.Compare.LESS,
}


@dataclass(frozen=True, slots=True)
class Compare:
    """One condition of a txn, created by comparing a :class:`Version`, :class:`Value` or other target.

    Attributes:
        target: The key and the field to compare.
        operator: ``==``, ``!=``, ``<`` or ``>``.
        operand: The value to compare with.
        absolute: Whether the key includes its namespace, which lets other clients use the condition.
    """

    target: Version | CreateRevision | ModRevision | Value | Lease
    operator: str
    operand: int | bytes
    absolute: bool = False

    def encode(self, namespace: bytes) -> rpc_pb2.Compare:
        """Return the protobuf message."""
        target = self.target
        key = to_bytes(target.key)
        if not self.absolute:
            key = namespace + key
        compare = rpc_pb2.Compare(result=_RESULTS[self.operator], target=target.TARGET, key=key)
        if target.prefix:
            compare.range_end = prefix_end(key)
        if isinstance(self.operand, bytes):
            compare.value = self.operand
        else:
            setattr(compare, target._OPERAND_FIELD, self.operand)
        return compare

    def __bool__(self) -> bool:
        raise TypeError(f"{self!r} is a condition for the server and has no truth value: pass it to txn(when=[...])")

    def __repr__(self) -> str:
        return f"{self.target!r} {self.operator} {self.operand!r}"


class _Target:
    """A field to compare, of one key or of every key under a prefix. A missing key counts as 0."""

    __slots__ = ("key", "prefix")

    TARGET: ClassVar[rpc_pb2.Compare.CompareTarget.ValueType]
    _OPERAND_FIELD: ClassVar[str]

    def __init__(self, key: str | bytes, *, prefix: bool = False) -> None:
        self.key = key
        self.prefix = prefix

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.key!r}{', prefix=True' if self.prefix else ''})"

    __hash__ = None  # type: ignore[assignment]


class _IntTarget(_Target):
    __slots__ = ()

    def _compare(self, operator: str, operand: object) -> Compare:
        if not isinstance(operand, int):
            raise TypeError(f"{self!r} must be compared with an int, not with {type(operand).__name__}")
        return Compare(self, operator, operand)  # type: ignore[arg-type]

    def __eq__(self, operand: object) -> Compare:  # type: ignore[override]
        return self._compare("==", operand)

    def __ne__(self, operand: object) -> Compare:  # type: ignore[override]
        return self._compare("!=", operand)

    def __gt__(self, operand: int) -> Compare:
        return self._compare(">", operand)

    def __lt__(self, operand: int) -> Compare:
        return self._compare("<", operand)


class Version(_IntTarget):
    """The number of writes to the key since it was created; 0 if it does not exist."""

    __slots__ = ()
    TARGET = rpc_pb2.Compare.VERSION
    _OPERAND_FIELD = "version"


class CreateRevision(_IntTarget):
    """The revision at which the key was created; 0 when it does not exist."""

    __slots__ = ()
    TARGET = rpc_pb2.Compare.CREATE
    _OPERAND_FIELD = "create_revision"


class ModRevision(_IntTarget):
    """The revision at which the key was last changed; 0 when it does not exist."""

    __slots__ = ()
    TARGET = rpc_pb2.Compare.MOD
    _OPERAND_FIELD = "mod_revision"


class Lease(_IntTarget):
    """The ID of the lease attached to the key; 0 if there is none."""

    __slots__ = ()
    TARGET = rpc_pb2.Compare.LEASE
    _OPERAND_FIELD = "lease"


class Value(_Target):
    """The key's value. A condition on the value of a missing key is always false.

    Servers compare bytes, so a dict equals a stored dict only if their keys are in the same order.
    """

    __slots__ = ()
    TARGET = rpc_pb2.Compare.VALUE

    def __eq__(self, operand: object) -> Compare:  # type: ignore[override]
        return Compare(self, "==", to_value(operand))  # type: ignore[arg-type]

    def __ne__(self, operand: object) -> Compare:  # type: ignore[override]
        return Compare(self, "!=", to_value(operand))  # type: ignore[arg-type]

    def __gt__(self, operand: str | bytes) -> Compare:
        return Compare(self, ">", to_bytes(operand))

    def __lt__(self, operand: str | bytes) -> Compare:
        return Compare(self, "<", to_bytes(operand))


@dataclass(frozen=True, slots=True)
class Put:
    """Write a key.

    Attributes:
        key: The key.
        value: A str or bytes; or a dict, list, dataclass or pydantic model, which is serialized as JSON immediately.
        lease: A lease ID or session to attach the key to. Without one, the key does not expire.
        previous: Also return the previous key-value.
    """

    key: str | bytes
    value: Storable
    lease: LeaseLike | None = None
    previous: bool = False

    def __post_init__(self) -> None:
        # Serialize the value now, because the caller may reuse its dict for the next operation.
        if type(self.value) not in (bytes, str):
            object.__setattr__(self, "value", to_value(self.value))

    def message(self, namespace: bytes) -> rpc_pb2.PutRequest:
        """Return the protobuf request."""
        key = namespace + to_bytes(self.key)
        return rpc_pb2.PutRequest(
            key=key,
            value=to_value(self.value),
            lease=lease_id_of(self.lease, key),
            prev_kv=self.previous,
        )

    def encode(self, namespace: bytes) -> rpc_pb2.RequestOp:
        """Return this operation as a ``RequestOp``."""
        return rpc_pb2.RequestOp(request_put=self.message(namespace))


@dataclass(frozen=True, slots=True)
class Get:
    """Read a key or a range.

    Attributes:
        key: The key, prefix or start of the range.
        prefix: Match all keys that start with ``key``.
        range_end: The exclusive end of the range.
        from_key: Match all keys greater than or equal to ``key``.
        limit: The maximum number of keys, or 0 for no limit.
        revision: The revision to read at, or 0 for the latest.
        sort_by: The field to sort by. Defaults to the key.
        descending: Sort in descending order.
        keys_only: Omit the values.
        count_only: Return only the number of keys.
        serializable: Read from one member's local state, which is faster but may be stale.
        min_mod_revision: Only keys modified at or after this revision; 0 for no bound. The other three work alike.
    """

    key: str | bytes
    prefix: bool = False
    range_end: str | bytes | None = None
    from_key: bool = False
    limit: int = 0
    revision: int = 0
    sort_by: SortBy | None = None
    descending: bool = False
    keys_only: bool = False
    count_only: bool = False
    serializable: bool = False
    min_mod_revision: int = 0
    max_mod_revision: int = 0
    min_create_revision: int = 0
    max_create_revision: int = 0

    def message(self, namespace: bytes) -> rpc_pb2.RangeRequest:
        """Return the protobuf request."""
        key, end = resolve(namespace, self.key, prefix=self.prefix, range_end=self.range_end, from_key=self.from_key)
        request = rpc_pb2.RangeRequest(
            key=key,
            range_end=end,
            limit=self.limit,
            revision=self.revision,
            serializable=self.serializable,
            keys_only=self.keys_only,
            count_only=self.count_only,
            min_mod_revision=self.min_mod_revision,
            max_mod_revision=self.max_mod_revision,
            min_create_revision=self.min_create_revision,
            max_create_revision=self.max_create_revision,
        )
        if self.sort_by is not None or self.descending:
            request.sort_target = _TARGETS[self.sort_by or "key"]
            request.sort_order = rpc_pb2.RangeRequest.DESCEND if self.descending else rpc_pb2.RangeRequest.ASCEND
        return request

    def encode(self, namespace: bytes) -> rpc_pb2.RequestOp:
        """Return this operation as a ``RequestOp``."""
        return rpc_pb2.RequestOp(request_range=self.message(namespace))


@dataclass(frozen=True, slots=True)
class Delete:
    """Delete a key or a range.

    Attributes:
        key: The key, prefix or start of the range.
        prefix: Match all keys that start with ``key``.
        range_end: The exclusive end of the range.
        from_key: Match all keys greater than or equal to ``key``.
        previous: Also return the deleted key-values.
    """

    key: str | bytes
    prefix: bool = False
    range_end: str | bytes | None = None
    from_key: bool = False
    previous: bool = False

    def message(self, namespace: bytes) -> rpc_pb2.DeleteRangeRequest:
        """Return the protobuf request."""
        key, end = resolve(namespace, self.key, prefix=self.prefix, range_end=self.range_end, from_key=self.from_key)
        return rpc_pb2.DeleteRangeRequest(key=key, range_end=end, prev_kv=self.previous)

    def encode(self, namespace: bytes) -> rpc_pb2.RequestOp:
        """Return this operation as a ``RequestOp``."""
        return rpc_pb2.RequestOp(request_delete_range=self.message(namespace))


@dataclass(frozen=True, slots=True)
class Txn:
    """A nested txn.

    Attributes:
        when: Conditions, evaluated against the state before the outer txn.
        then: The operations to run if all conditions are true.
        otherwise: The operations to run if any condition is false.
    """

    when: Sequence[Compare] = ()
    then: Sequence[Operation] = ()
    otherwise: Sequence[Operation] = ()

    def __post_init__(self) -> None:
        # Convert generators to tuples, because a branch is read several times. An exhausted generator would make a txn
        # look read-only, and so safe to retry.
        if not isinstance(self.then, (list, tuple)):
            object.__setattr__(self, "then", _materialized(self.then))
        if not isinstance(self.otherwise, (list, tuple)):
            object.__setattr__(self, "otherwise", _materialized(self.otherwise))

    def message(self, namespace: bytes) -> rpc_pb2.TxnRequest:
        """Return the protobuf request.

        Raises:
            TypeError: an element is not a condition or an operation.
        """
        try:
            return rpc_pb2.TxnRequest(
                compare=[compare.encode(namespace) for compare in self.when],
                success=[operation.encode(namespace) for operation in _merged(self.then, self.then)],
                failure=[operation.encode(namespace) for operation in _merged(self.otherwise, self.otherwise)],
            )
        except (AttributeError, TypeError):
            self._check_element_types()
            raise

    def _merge(self, branch: Sequence[Operation]) -> Sequence[Operation] | None:
        """Return a replacement for the branch that contains this txn, or None to keep it.

        For subclasses whose instances may write the same key, which servers reject within one txn, at any depth.
        """
        for operations in (self.then, self.otherwise):
            if (merged := _merged(branch, operations)) is not branch:
                return merged
        return None

    def _check_element_types(self) -> None:
        """Raise a descriptive TypeError if a branch contains an element of the wrong type."""
        operations = (Put, Get, Delete, Txn)
        for name, parts, kinds, example in (
            ("when", self.when, (Compare,), 'a list of conditions, for example [Version("k") == 0]'),
            ("then", self.then, operations, "a list of Put, Get, Delete and Txn"),
            ("otherwise", self.otherwise, operations, "a list of Put, Get, Delete and Txn"),
        ):
            if not isinstance(parts, Sequence) or not all(isinstance(part, kinds) for part in parts):
                raise TypeError(f"{name}={parts!r}: expected {example}") from None

    def encode(self, namespace: bytes) -> rpc_pb2.RequestOp:
        """Return this operation as a ``RequestOp``."""
        return rpc_pb2.RequestOp(request_txn=self.message(namespace))

    @property
    def read_only(self) -> bool:
        """True if the txn contains no write operations."""
        return all(
            isinstance(operation, Get) or (isinstance(operation, Txn) and operation.read_only)
            for operation in (*self.then, *self.otherwise)
        )


def _materialized(branch: object) -> object:
    """Return an iterable as a tuple. Any other value is kept for the error message."""
    if isinstance(branch, Iterable) and not isinstance(branch, (str, bytes, Mapping)):
        return tuple(branch)
    return branch


def _merged(branch: Sequence[Operation], operations: Sequence[Operation]) -> Sequence[Operation]:
    """Return the branch, or the replacement that one of the operations within it asks for."""
    # Leave a branch of the wrong type alone, because encoding the txn reports that error.
    if isinstance(operations, (list, tuple)):
        for operation in operations:
            if isinstance(operation, Txn) and (merged := operation._merge(branch)) is not None:
                return merged
    return branch


Operation: TypeAlias = Put | Get | Delete | Txn
"""An operation in a txn."""
