"""Check that a dotted attribute path exists in a model."""

from __future__ import annotations

import dataclasses
import difflib
import types
import typing
from collections.abc import Iterable

import pydantic


def check_field(model: type, path: str) -> None:
    """Reject a field path that the model definitely lacks, because ``on_change`` would never fire for it.

    Properties and computed fields are accepted. Paths into dictionaries and generic types cannot be checked.

    Args:
        model: The pydantic model or dataclass.
        path: The field name, dotted for nested fields.

    Raises:
        ValueError: There is no such field. The message suggests the closest match.
    """
    kinds: list[object] = [model]
    for name in path.split("."):
        known: set[str] = set()
        found: list[object] = []
        for kind in kinds:
            fields = _fields(kind)
            if fields is None:
                return
            known |= fields.keys()
            if name in fields:
                found += _choices(fields[name])
            elif hasattr(kind, name):
                return
        if not found:
            nearest = difflib.get_close_matches(name, known, 1)
            hint = f": did you mean {nearest[0]!r}?" if nearest else f", only {', '.join(sorted(known))}"
            owners = " or ".join(getattr(kind, "__name__", str(kind)) for kind in kinds)
            raise ValueError(f"{path!r}: {owners} has no field {name!r}{hint}")
        kinds = found


def _fields(kind: object) -> dict[str, object] | None:
    """Return a class's fields and their types, or None if any name is allowed."""
    if not isinstance(kind, type):
        return None
    if issubclass(kind, pydantic.BaseModel):
        if kind.model_config.get("extra") == "allow":
            return None
        return {name: field.annotation for name, field in kind.model_fields.items()}
    if dataclasses.is_dataclass(kind):
        try:
            hints = typing.get_type_hints(kind)
        except NameError:
            # An annotation may name a type that is imported only under TYPE_CHECKING.
            hints = {}
        return {field.name: hints.get(field.name) for field in dataclasses.fields(kind)}
    return None


def _choices(annotation: object) -> Iterable[object]:
    """Return the types that an annotation allows, excluding None."""
    origin = typing.get_origin(annotation)
    if origin is typing.Annotated:
        return _choices(typing.get_args(annotation)[0])
    if origin in (typing.Union, types.UnionType):
        return [kind for one in typing.get_args(annotation) if one is not type(None) for kind in _choices(one)]
    return [annotation]
