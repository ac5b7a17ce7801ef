"""Decides what an edit does when every process has rejected the active version. No I/O.

An edit of that version would be rejected too, so a kill switch would not arrive. The edit may therefore restore the
rejected fields from the version in use. It must not restore any other field, since an earlier release may have accepted
those values, and they may be kill switches themselves.

If no service is listed for the configuration, a version counts as rejected by all processes only if it also violates
the stored schema. An edit that repeats the value of a field that a rejection names is stored again, and the processes
validate it again. They also do so at each full reload, in case the cause lay outside the document, such as a missing
file.

``history``, ``rollback`` and ``publish`` work even if the stored document or tree cannot be read. If a key of a tree is
both a value and a group, the history shows its value under the empty name in that group.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Sequence
from typing import NamedTuple

from recipes.client.types import Json
from recipes.config.documents.document import Path, walk
from recipes.config.json_schema.editing import is_about


class Differences(NamedTuple):
    """The dotted names of the fields that an edit would restore without naming them.

    Attributes:
        rejected: Those that every process has rejected.
        others: The rest, which forbid the recovery.
    """

    rejected: list[str]
    others: list[str]


def differences(active: Json, kept: Json, named: Collection[Path], rejections: Sequence[str]) -> Differences:
    """Compare the active version with the one in use.

    >>> differences({"pool": 200, "price": 12, "level": 1}, {"pool": 8}, [("level",)], ["pool: too high"])
    Differences(rejected=['pool'], others=['price'])
    """
    old, new = _values(kept), _values(active)
    changed = [path for path in new | old if old.get(path) != new.get(path)]
    # A changed group, such as an empty one, is listed only if no field inside it has changed.
    parents = {path[:end] for path in changed for end in range(len(path))}
    unnamed = [path for path in changed if path not in parents and not any(path[: len(one)] == one for one in named)]
    found = Differences([], [])
    for name in map(".".join, unnamed):
        is_rejected = all(is_about(reason, [name]) for reason in rejections)
        (found.rejected if is_rejected else found.others).append(name)
    return found


def _values(plain: Json) -> dict[Path, str]:
    """Return the scalars and empty containers of a document. As JSON, 1 differs from true."""
    return {
        path: json.dumps(value)
        for path, value in walk(plain)
        if path and not (isinstance(value, dict | list) and value)
    }
