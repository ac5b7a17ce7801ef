"""Proposes which stored item or entry a value comes from. No I/O.

A validator may sort, filter or rename its input, and pydantic does not say how. A pairing is therefore only a proposal:
a writer uses the first one whose document reads back.

If a validator has expanded a placeholder such as ``"$MAIL_KEY"``, a value without a pair is stored with its secret.
These changes can leave a value without a pair:

- The writer changes a set, or a list to which a validator adds items. Nothing shows which stored item each value came
  from.
- In one call, it renames and edits an entry of a mapping, or moves and edits an item of a list so that it resembles
  another item.
- It reorders a list that a validator sorts by a field that the model does not declare.
- A validator reorders the items of a list, or reorders and renames the entries of a mapping, and also changes every
  value in them.
- A validator renames the keys of a mapping, for example to lower case, and a dotted name contains a renamed key.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable, Mapping
from enum import Enum, auto
from typing import TypeVar

from recipes._runtime.serialization import parts_of

Key = TypeVar("Key", int, str)

_OWNERS_MAX = 8
"""A value that more items share hardly identifies one."""

_SAME_POSITION_LIKENESS = 0.001
"""The position of an item decides only between candidates that are otherwise equally similar."""


class Pairing(Enum):
    """The ways to find the stored input of items and entries, in the order in which a writer tries them."""

    POSITION = auto()
    """A list of the stored length is in the stored order. Filtered lists and renamed entries go by content."""

    CONTENT = auto()
    """A list of the stored length goes by content too."""

    NONE = auto()
    """A changed list has no stored input, and neither has a renamed entry of a changed mapping."""


def similar_pairs(new: Mapping[Key, object], old: Mapping[Key, object]) -> dict[Key, Key]:
    """Map indexes or keys to those of the most similar old values, using each once. A rare value counts for more."""
    owners: defaultdict[Hashable, list[Key]] = defaultdict(list)
    for place, value in old.items():
        for mark in _marks(place, value):
            owners[mark].append(place)
    likeness: defaultdict[tuple[Key, Key], float] = defaultdict(float)
    old_keys = iter(old)
    for key, value in new.items():
        same_position = key if isinstance(key, int) else next(old_keys, key)
        likeness[key, same_position] += _SAME_POSITION_LIKENESS
        for mark in _marks(key, value):
            for place in owners[mark][:_OWNERS_MAX]:
                likeness[key, place] += 1 / len(owners[mark])

    pairs: dict[Key, Key] = {}
    unused = set(old)
    for key, place in sorted(likeness, key=likeness.__getitem__, reverse=True):
        if key not in pairs and place in unused:
            pairs[key] = place
            unused.remove(place)
    return pairs


def _marks(key: int | str, value: object) -> list[Hashable]:
    """Return the fields of a value and the letters of its key, by which it can be recognized after a change."""
    parts = parts_of(value, excluded=True) or {"": value}
    letters = ["".join(filter(str.isalnum, key.casefold()))] if isinstance(key, str) else []
    return [*letters, *((name, repr(part)) for name, part in parts.items())]
