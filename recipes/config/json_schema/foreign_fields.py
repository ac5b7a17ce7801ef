"""Decides which fields of a base must be hidden from a model that does not declare them but would see them. No I/O.

Such a field may be an allowed extra, a legacy name that a validator maps, or a field of another service. Only
validation can tell these cases apart. So the model is first validated without any of these fields. A field is then
withheld if adding it makes the result invalid, or changes a value that the configuration's own document sets.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import TypeVar

import pydantic

from recipes.client.types import Json
from recipes.config.documents.document import Path
from recipes.config.documents.merging import without_fields

T = TypeVar("T")

Values = dict[Path, Json]

_REJECTED = "the model's validator fails on it; correct the value, declare the field, or make the validator skip it"
_OVERRIDES = "the model's validator lets it override the own document; make the validator prefer the declared name"


def withheld_fields(
    merged: Json,
    validated: T | Exception,
    foreign: Sequence[Path],
    validate: Callable[[Json], T | Exception],
    own_values: Callable[[T], Values],
) -> dict[Path, str]:
    """Map each field that must be withheld to the reason, which quotes no value.

    Args:
        merged: The merged layers.
        validated: The result of validating them.
        foreign: The undeclared fields that only bases supply.
        validate: Returns the configuration for some data, or the error.
        own_values: Returns a configuration's values of the fields that the own document sets.
    """

    def values_of(result: T | Exception) -> Values | Exception:
        try:
            return result if isinstance(result, Exception) else own_values(result)
        except Exception as error:
            # The application's serializer can raise any exception.
            return error

    def outcome(withheld: Iterable[Path]) -> Values | Exception:
        return values_of(validate(without_fields(merged, withheld)))

    complete = values_of(validated)
    reference = outcome(foreign)
    if isinstance(reference, Exception):
        # The data is invalid even without the other services' fields. If those fields additionally crash a validator,
        # withhold them, so that the operator sees the real validation error.
        has_crashed = not isinstance(complete, dict | pydantic.ValidationError)
        is_informative = isinstance(reference, pydantic.ValidationError)
        return dict.fromkeys(foreign, _REJECTED) if has_crashed and is_informative else {}
    if complete == reference:
        return {}

    # Validate a second time, and ignore the values that differ between the runs, such as a salted hash.
    repeated = outcome(foreign)
    stable = {path: one for path, one in reference.items() if isinstance(repeated, dict) and repeated.get(path) == one}

    def objection(result: Values | Exception) -> str:
        if isinstance(result, Exception):
            return _REJECTED
        return _OVERRIDES if any(result.get(path, value) != value for path, value in stable.items()) else ""

    reasons: dict[Path, str] = {}
    for index, path in enumerate(foreign) if objection(complete) else ():
        if reason := objection(outcome([*reasons, *foreign[index + 1 :]])):
            reasons[path] = reason
    return reasons
