"""Updates a settings object with the environment's changes since that object was created. No I/O."""

from __future__ import annotations

from collections.abc import Callable
from itertools import zip_longest
from typing import Any, TypeVar

from recipes.config.documents.document import Path
from recipes.config.documents.model_tree import declared_fields, parts_of, with_parts
from recipes.config.model.input_tree import is_equal, is_model
from recipes.config.secrets.model_secrets import leaves_of

T = TypeVar("T")


def rebased(
    value: T,
    old: object,
    new: Any,
    is_outdated: Callable[[object, Path], bool] = lambda value, path: False,
    path: Path = (),
    _enclosing: tuple[int, ...] = (),
) -> T:
    """Merge three ways: return ``value`` with the parts of ``new`` wherever ``value`` still equals ``old``.

    Args:
        value: The object, or a part of it.
        old: The settings before the change.
        new: The same settings after the change.
        is_outdated: Selects further parts to take from ``new``.
        path: The place of the three values in a document.

    >>> rebased({"key": "old", "size": 2}, {"key": "old", "size": 1}, {"key": "new", "size": 1})
    {'key': 'new', 'size': 2}
    """
    if id(value) in _enclosing or _is_same(value, new):
        return value
    if not is_model(value) and (_is_same(value, old) or is_outdated(value, path)):
        replacement: T = new
        return replacement
    # Lists are not merged, because their items may have moved, so that indexes do not identify them.
    if type(value) is not type(new) or isinstance(value, list | tuple):
        return value
    fields = declared_fields(value)
    old_parts = parts_of(old) or {}
    new_parts = parts_of(new) or {}
    changed = {}
    for name, part in (parts_of(value) or {}).items():
        if name in new_parts and name in old_parts:
            inner = (*path, fields[name].key if name in fields else str(name))
            result = rebased(part, old_parts[name], new_parts[name], is_outdated, inner, (*_enclosing, id(value)))
            if result is not part:
                changed[name] = result
    return with_parts(value, changed) if changed else value


def _is_same(one: object, other: object) -> bool:
    """Compare two values part by part, because a model's own ``__eq__`` may ignore some fields."""
    if type(one) is not type(other):
        return False
    for left, right in zip_longest(leaves_of(one), leaves_of(other)):
        if left is None or right is None or left.path != right.path or not is_equal(left.value, right.value):
            return False
    parts = parts_of(one)
    return parts is None or parts.keys() == (parts_of(other) or {}).keys()
