"""Compares two values of the application's model, whose ``==`` may raise or have no truth value. No I/O."""

from __future__ import annotations

from typing import Any

from recipes.config.documents.model_tree import parts_of


def differs(old: object, new: object) -> bool:
    """Return whether two values are unequal. Values that cannot be compared count as unequal.

    >>> differs({"hosts": ["a"]}, {"hosts": ["a"]})
    False
    """
    if old is new:
        return False
    try:
        return bool(old != new)
    except RecursionError:
        return True
    except Exception:  # An array, or a model or container that holds one, has no single result for `!=`.
        return type(old) is not type(new) or _any_part_differs(old, new)


def _any_part_differs(old: object, new: object) -> bool:
    old_parts = _compared_parts(old)
    new_parts = _compared_parts(new)
    if old_parts is None or new_parts is None:
        return not _are_equal_arrays(old, new)
    return old_parts.keys() != new_parts.keys() or any(differs(old_parts[name], new_parts[name]) for name in old_parts)


def _compared_parts(value: object) -> dict[Any, object] | None:
    """Return the fields or items of a value, with the private attributes that pydantic also compares."""
    parts = parts_of(value)
    private: dict[str, object] = getattr(value, "__pydantic_private__", None) or {}
    return None if parts is None else parts | private


def _are_equal_arrays(old: Any, new: Any) -> bool:
    """Compare arrays, data frames or tensors by their elements. Return False for any other objects."""
    try:
        # A data frame's `==` gives no result for a missing value, so it would hide a change from or to one.
        if hasattr(type(old), "equals"):
            return bool(old.equals(new))
        if old.shape != new.shape:
            return False
        are_both_nan = (old != old) & (new != new)
        return bool(((old == new) | are_both_nan).all())
    except Exception:
        return False
