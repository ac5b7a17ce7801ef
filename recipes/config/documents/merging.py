"""Merge operations that let several versions of an application share one document."""

from __future__ import annotations

from collections.abc import Collection, Iterable

from recipes.client.types import Json
from recipes.config.documents.document import Path


def with_field(plain: Json, path: Path, source: Json) -> Json:
    """Return a copy with one field taken from ``source``, or removed if ``source`` lacks it.

    >>> with_field({"db": {"host": "a", "port": 1}}, ("db", "host"), {"db": {"host": "b"}})
    {'db': {'host': 'b', 'port': 1}}
    >>> with_field({"db": [{"host": "a", "port": 1}]}, ("db", "0", "host"), None)
    {'db': [{'port': 1}]}
    """
    name, inner = path[0], path[1:]
    if isinstance(plain, list):
        return [with_field(item, inner, None) if str(place) == name else item for place, item in enumerate(plain)]
    if not isinstance(plain, dict):
        return plain
    given = source if isinstance(source, dict) else {}
    if inner:
        return {**plain, name: with_field(plain[name], inner, given.get(name))} if name in plain else plain
    if name in given:
        return {**plain, name: given[name]}
    return {key: value for key, value in plain.items() if key != name}


def without_fields(plain: Json, paths: Iterable[Path]) -> Json:
    """Return a copy without some fields. Each group is copied at most once.

    >>> without_fields({"db": [{"host": "a", "port": 1}], "size": 2}, [("db", "0", "host"), ("size",), ("size", "x")])
    {'db': [{'port': 1}]}
    """
    below: dict[str, list[Path]] = {}
    for path in paths:
        below.setdefault(path[0], []).append(path[1:])
    if below and isinstance(plain, list):
        return [without_fields(item, below.get(str(index), ())) for index, item in enumerate(plain)]
    if below and isinstance(plain, dict):
        kept = (name for name in plain if () not in below.get(name, ()))
        return {name: without_fields(plain[name], below.get(name, ())) for name in kept}
    return plain


def with_value(group: Json, path: Path, value: Json) -> dict[str, Json]:
    """Return a copy with one field set. Missing parent groups are created."""
    fields = group if isinstance(group, dict) else {}
    name, inner = path[0], path[1:]
    return {**fields, name: with_value(fields.get(name), inner, value) if inner else value}


def carry_over(new: Json, stored: Json, understood: Json, foreign: Collection[Path], path: Path = ()) -> Json:
    """Return ``new`` plus the stored fields that the model does not know.

    If ``new`` removes a group or list item, its unknown fields are removed too.

    Args:
        new: The document to publish.
        stored: The document being replaced.
        understood: ``stored`` as serialized by the model, used to match unchanged list items. None if it is invalid.
        foreign: The paths in ``stored`` of the fields to preserve.
        path: The current position in the three documents.

    Raises:
        ValueError: A list item with an unknown field was edited or replaced. The two cases are indistinguishable.

    >>> carry_over({"limit": 7}, {"limit": 1, "rate": 2}, {"limit": 1}, [("rate",)])
    {'limit': 7, 'rate': 2}
    """
    below = [one for one in foreign if one[: len(path)] == path]
    if not below:
        return new
    if isinstance(new, list) and isinstance(stored, list):
        known = understood if isinstance(understood, list) and len(understood) == len(stored) else stored
        return _carry_over_items(new, stored, known, below, path)
    if not (isinstance(new, dict) and isinstance(stored, dict)):
        return new
    merged = dict(new)
    for name, value in stored.items():
        if name in new:
            inner = understood.get(name) if isinstance(understood, dict) else None
            merged[name] = carry_over(new[name], value, inner, below, (*path, name))
        elif (*path, name) in below:
            merged[name] = value
    return merged


def _carry_over_items(
    new: list[Json], stored: list[Json], understood: list[Json], foreign: Collection[Path], path: Path
) -> Json:
    """Match items by content, since their positions may have changed."""
    unmatched = dict(enumerate(understood))
    merged: list[Json] = []
    has_new_item = False
    for item in new:
        place = next((place for place, old in unmatched.items() if old == item), None)
        if place is None:
            has_new_item = True
            merged.append(item)
        else:
            merged.append(carry_over(item, stored[place], unmatched.pop(place), foreign, (*path, str(place))))
    lost = [".".join(one) for one in foreign if int(one[len(path)]) in unmatched]
    if lost and has_new_item:
        raise ValueError(f"it would drop {', '.join(lost)}, which this model does not know")
    return merged
