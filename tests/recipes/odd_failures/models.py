"""The application's own types, with code that can fail."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from pydantic import BaseModel, Field, field_serializer, field_validator

from recipes import Instance
from tests.recipes.odd_failures.faults import Faults

BAD = 2
"""The number for which the application's code fails."""


def item_model(faults: Faults, part: str) -> Any:
    """Return a model of a number, which fails for ``BAD``.

    Args:
        part: What fails: ``"validator"``, ``"serializer"``, ``"factory"`` or ``"dataclass"``. Otherwise nothing does.
    """

    @dataclass
    class PlainItem:
        number: int = 0

        def __post_init__(self) -> None:
            faults.trigger(self.number == BAD)

    def create_default(fields: dict[str, int]) -> int:
        faults.trigger(part == "factory" and fields.get("number") == BAD)
        return 0

    class Item(BaseModel):
        number: int = 0
        derived: int = Field(default_factory=create_default) if part == "factory" else 0

        @field_validator("number")
        @classmethod
        def check(cls, number: int) -> int:
            faults.trigger(part == "validator" and number == BAD)
            return number

        @field_serializer("number")
        def dump(self, number: int) -> int:
            faults.trigger(part == "serializer" and number == BAD)
            return number

    return PlainItem if part == "dataclass" else Item


class Strategy:
    """A load-balancing strategy.

    Attributes:
        outstanding: The calls that were in flight at the last pick.
    """

    def __init__(self, faults: Faults, *, fails: bool) -> None:
        self.outstanding = 0
        self._faults = faults
        self._fails = fails

    def pick(self, instances: Sequence[Instance], outstanding: Mapping[str, int], key: object = None) -> Instance:
        self._faults.trigger(self._fails)
        self.outstanding = sum(outstanding.values())
        return instances[0]
