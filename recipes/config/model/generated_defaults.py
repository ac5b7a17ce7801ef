"""Keeps the value of a default factory, such as a random signing key, from one reload to the next.

If the value belongs to an item of a list, it stays with that item when the list is reordered. If you replace an item
with another one at the same position, the new item inherits the generated value.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Hashable
from contextlib import suppress
from itertools import count
from typing import TypeVar, cast

import pydantic

from recipes.client.types import Json
from recipes.config.documents.model_tree import (
    DeclaredField,
    declared_fields,
    editable_copy,
    is_volatile,
    parts_of,
    with_parts,
)

T = TypeVar("T")


class _ItemIds:
    """Identifies the items of one stored list, so that a generated value moves with its item."""

    def __init__(self) -> None:
        # This maps the digests of list items to their IDs. Items of earlier lists are kept too, because the last list
        # may have been a draft that was never applied.
        self._by_digest: dict[int, int] = {}
        # This has the digest and the ID of each item in the last list.
        self._last: list[tuple[int, int]] = []
        self._unused = count()

    def of(self, items: list[Json]) -> list[int]:
        """Return an ID per item. New content counts as an edit of the item in its place, unless the list has shrunk."""
        digests = [_digest(item) for item in items]
        before = list(enumerate(self._last[: len(items)]))
        unchanged = [(index, item_id) for index, (digest, item_id) in before if digest == digests[index]]
        moved = [(index, self._by_digest[one]) for index, one in enumerate(digests) if one in self._by_digest]
        edited = [(index, item_id) for index, (_, item_id) in before if len(items) >= len(self._last)]
        matched: dict[int, int] = {}
        taken = set()
        for index, item_id in (*unchanged, *moved, *edited):
            if index not in matched and item_id not in taken:
                matched[index] = item_id
                taken.add(item_id)
        ids = [matched[index] if index in matched else next(self._unused) for index in range(len(items))]
        self._last = list(zip(digests, ids, strict=True))
        self._by_digest.update(self._last)
        return ids


def _digest(item: Json) -> int:
    """Hash an item, whatever the order of its fields."""
    if isinstance(item, dict):
        return hash(frozenset((name, _digest(value)) for name, value in item.items()))
    return hash(repr(item))


class GeneratedDefaults:
    """The first value that each default factory of one configuration returned in this process.

    Args:
        dump: Converts a value to plain data.
    """

    def __init__(self, dump: Callable[[object], Json]) -> None:
        self._dump = dump
        self._values: dict[tuple[object, ...], object] = {}
        self._item_ids: defaultdict[tuple[object, ...], _ItemIds] = defaultdict(_ItemIds)

    def remember(self, default: object) -> None:
        """Note the generated values of the application's default."""
        self._restored(default, None, ())

    def restore(self, model: T, plain: Json, validate: Callable[[Json], T]) -> T:
        """Return a model with the remembered values in place of newly generated ones.

        Args:
            model: The validated document.
            plain: The document.
            validate: Validates a document again, because validators may derive other fields from a generated one.
        """
        completed = editable_copy(plain)
        restored = self._restored(model, completed, ())
        if completed == plain:
            return restored
        try:
            revalidated = validate(completed)
        except Exception:
            # Keep the model as it is if the validation fails. pydantic does not validate defaults, so a remembered
            # default may be invalid as input.
            return restored
        return self._restored(model, editable_copy(plain), (), revalidated)

    def _restored(self, value: T, plain: Json, path: tuple[object, ...], target: T | None = None) -> T:
        """Put the remembered values for the generated fields of ``value`` into ``plain`` and a copy of ``target``."""
        result = value if target is None else target
        targets = parts_of(result) or {}
        fields = declared_fields(value)
        stored = {"root": plain} if isinstance(value, pydantic.RootModel) else parts_of(plain) or {}
        has_groups = isinstance(plain, list) and any(isinstance(item, dict) for item in plain)
        ids = dict(enumerate(self._item_ids[path].of(cast("list[Json]", plain)))) if has_groups else {}
        changed = {}
        for name, part in (parts_of(value) or {}).items():
            field = fields.get(name)
            key = name if field is None else field.key
            inner = cast(Json, stored.get(key, stored.get(str(name))))
            place = (*path, type(value), ids.get(name, name))
            new = self._restored(part, inner, place, targets.get(name))
            if field is not None and key not in stored and _is_generated(value, name, field):
                is_plain_group = field.factory is type(part) and bool(declared_fields(part))
                # Skip a nested model whose default factory is its own class, because its fields were restored one by
                # one above.
                if not is_plain_group:
                    new = self._values.setdefault(place, new)
                if new != part:
                    self._complete(plain, key, new)
            if name in targets and new is not targets[name]:
                changed[name] = new
        return with_parts(result, changed) if changed else result

    def _complete(self, plain: Json, key: str, value: object) -> None:
        if isinstance(plain, dict):
            # A value that cannot be serialized is left out of the document. It is still assigned to the model.
            with suppress(ValueError):
                plain[key] = self._dump(value)


def _is_generated(owner: object, name: str, field: DeclaredField) -> bool:
    """Return whether a field that the document lacks has its value from a factory, and not from a validator."""
    if field.factory is None:
        return False
    if isinstance(owner, pydantic.BaseModel):
        if name in owner.model_fields_set:
            return False
        value = vars(owner).get(name)
        if parts_of(value) is None and isinstance(value, Hashable):
            return True
    # A validator may have modified a mutable default in place. So count such a value as generated only if the factory
    # returns a different result each time.
    return is_volatile(field)
