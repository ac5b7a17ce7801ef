"""Serializes arguments on the calling thread, before they cross to the background loop.

Serializing a model runs its serializers and, to check the round trip, its validators and default factories. They may
block or use the caller's database connection. Malformed arguments pass through for the recipe to reject.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from recipes._runtime.serialization import Storable, to_value
from recipes.client.txn import Operation, Put, Txn


def serialized_values(values: Sequence[Storable]) -> Sequence[Storable]:
    """Serialize a batch of values."""
    if isinstance(values, str | bytes | dict):
        return values
    return [to_value(value) for value in values]


def serialized_operations(operations: Sequence[Operation]) -> Sequence[Operation]:
    """Return a txn's operations with their values serialized."""
    if not isinstance(operations, Sequence) or isinstance(operations, str | bytes):
        return operations
    return [_serialized(operation) for operation in operations]


def _serialized(operation: Operation) -> Operation:
    if isinstance(operation, Put) and not isinstance(operation.value, str | bytes):
        return replace(operation, value=to_value(operation.value))
    # The exact type is compared to skip the subclass Handoff, whose values are already serialized.
    if type(operation) is Txn:
        return Txn(operation.when, serialized_operations(operation.then), serialized_operations(operation.otherwise))
    return operation
