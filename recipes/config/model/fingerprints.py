"""Hashes models and containers by their content, so that equal items are found without comparing all pairs. No I/O.

Equal values must get the same fingerprint. Otherwise an item loses its stored input, and a secret is stored in place of
its placeholder. That rules out ``repr``, which can differ for equal sets. It also rules out ``hash``, since pydantic
hashes all fields of a frozen model, even if the model's own ``__eq__`` ignores some. Only values whose ``__eq__`` is
known here contribute to a fingerprint.
"""

from __future__ import annotations

import dataclasses
from collections import defaultdict
from collections.abc import Hashable, Iterable, Sequence
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network
from pathlib import PurePath
from re import Pattern
from types import NoneType
from typing import Any
from uuid import UUID

import pydantic

from recipes._runtime.serialization import parts_of

_DEPTH_MAX = 6
"""Deeper values are left out, because a model may refer back to the one that contains it."""


def _eq_owner(kind: Any) -> Any:
    """Return the class from which a type gets its ``__eq__``."""
    return next(base for base in kind.__mro__ if "__eq__" in vars(base))


# `object` stands for all types that are compared by identity, such as enums.
_BUILTIN_SCALARS = (object, NoneType, str, bytes, int, float)
_LIBRARY_SCALARS = (Decimal, date, datetime, time, timedelta, UUID, PurePath, Pattern)
_ADDRESSES = (IPv4Address, IPv4Network, IPv6Address, IPv6Network)
_SCALARS = frozenset(map(_eq_owner, _BUILTIN_SCALARS + _LIBRARY_SCALARS + _ADDRESSES))
_SECRET = _eq_owner(pydantic.SecretStr)
_URL = _eq_owner(pydantic.AnyUrl)


def fingerprints(values: Sequence[object], depth: int = _DEPTH_MAX) -> list[int]:
    """Return a number for each value, which equal values share. Only the numbers from one call are comparable.

    A value with an unknown ``__eq__`` may equal any other one. If a field has such a value in one item, that field is
    therefore left out for all items.

    >>> first, second, third = fingerprints([{"a": 1, "b": 2}, {"b": 2.0, "a": 1}, {"a": 2, "b": 1}])
    >>> first == second != third
    True
    """
    # Many items may share one large object, which is then visited only once.
    distinct = {id(value): value for value in values}
    result = dict.fromkeys(distinct, 0)
    owners = {kind: _eq_owner(kind) for kind in set(map(type, values))}
    columns: defaultdict[Hashable, dict[int, object]] = defaultdict(dict)
    for identity, value in distinct.items():
        owner = owners[type(value)]
        if owner in _SCALARS:
            result[identity] = owner.__hash__(value)
        elif depth and (parts := _compared_parts(value, owner)) is not None:
            for name, part in parts:
                columns[name][identity] = part
        else:
            return [0] * len(values)
    for name, column in columns.items():
        for identity, inner in zip(column, fingerprints(list(column.values()), depth - 1), strict=True):
            result[identity] ^= hash((name, inner))
    return [result[id(value)] for value in values]


def _compared_parts(value: Any, owner: Any) -> Iterable[tuple[Hashable, object]] | None:
    """Return the parts of a value that the ``__eq__`` of ``owner`` compares, or None if that method is unknown."""
    if owner is dict:
        return dict.items(value)
    if owner in (list, tuple):
        return enumerate(owner.__iter__(value))
    if owner in (set, frozenset):
        return [("members", hash(frozenset(value)))]
    if owner is _SECRET:
        return [("secret", value.get_secret_value())]
    if owner is _URL:
        return [("url", owner.__str__(value))]
    if owner in (pydantic.BaseModel, pydantic.RootModel):
        return (parts_of(value, excluded=True) or {}).items()
    if _has_generated_eq(owner):
        return [(field.name, getattr(value, field.name, None)) for field in dataclasses.fields(owner) if field.compare]
    return None


def _has_generated_eq(kind: type) -> bool:
    """Return whether ``@dataclass`` wrote a class's ``__eq__``. Only the name of its code object shows that."""
    code = getattr(kind.__eq__, "__code__", None)
    return dataclasses.is_dataclass(kind) and code is not None and code.co_qualname.startswith("__create_fn__.")
