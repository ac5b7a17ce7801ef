"""Each callback compares its own value, whatever the model's ``__eq__`` ignores or cannot compare."""

from __future__ import annotations

import operator
from collections.abc import Callable
from dataclasses import dataclass, field
from math import nan
from pathlib import Path
from typing import Any

import pytest
from pydantic import BaseModel, PrivateAttr

from recipes import Client, HotConfig
from recipes.config.reading.callbacks import differs
from tests.support.waiting import SECONDS_MAX, eventually

pytestmark = [pytest.mark.one_server_suffices, pytest.mark.only_warnings]


class Array:
    """Compares like a numpy array: by element, with a result that has no truth value."""

    __hash__ = None

    def __init__(self, *items: object) -> None:
        self.items = items
        self.shape = (len(items),)

    def _apply(self, operation: Callable[[Any, Any], object], other: Array) -> Array:
        return Array(*map(operation, self.items, other.items))

    def __eq__(self, other: Any) -> Any:
        return self._apply(operator.eq, other)

    def __ne__(self, other: Any) -> Any:
        return self._apply(operator.ne, other)

    def __and__(self, other: Array) -> Array:
        return self._apply(operator.and_, other)

    def __or__(self, other: Array) -> Array:
        return self._apply(operator.or_, other)

    def __bool__(self) -> bool:
        raise ValueError("the truth value of an array is ambiguous")

    def all(self) -> bool:
        return all(self.items)


class Frame(Array):
    """Like a pandas data frame with nullable columns: only ``equals`` takes its missing values into account."""

    def _apply(self, operation: Callable[[Any, Any], object], other: Array) -> Array:
        return Array(*(operation(*pair) for pair in zip(self.items, other.items, strict=True) if None not in pair))

    def equals(self, other: Frame) -> bool:
        return self.items == other.items


class Incomparable:
    __hash__ = None

    def __eq__(self, other: object) -> bool:
        raise NotImplementedError


@dataclass
class Uncompared:
    password: str = field(default="first", compare=False)
    size: int = 0


class OwnEquality(BaseModel):
    password: str = "first"
    size: int = 0

    __hash__ = None

    def __eq__(self, other: Any) -> bool:
        return bool(self.size == other.size)


class Ranking(BaseModel):
    weights: list[float] = [0.5, 0.5]
    size: int = 0
    _array: Array = PrivateAttr()

    def model_post_init(self, context: object) -> None:
        self._array = Array(*self.weights)

    @property
    def array(self) -> Array:
        return self._array


def with_array(*items: float) -> Ranking:
    ranking = Ranking()
    ranking._array = Array(*items)
    return ranking


def containing_itself() -> list[object]:
    items: list[object] = [Array(1, 2)]
    items.append(items)
    return items


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        (Array(1, 2), Array(1, 2), False),
        (Array(1, 2), Array(1, 3), True),
        (Array(1, 2), Array(1, 2, 3), True),
        (Array(1, 2), None, True),
        (Array(1, nan), Array(1, nan), False),
        (Array(1, nan), Array(1, 2), True),
        (Frame(1, None), Frame(1, None), False),
        (Frame(1, None), Frame(1, 2), True),
        (Frame(1, 2), Frame(1, 2), False),
        (Frame(1, 2), Frame(1, 3), True),
        ({"a": [Array(1, 2)], "b": 1}, {"b": 1, "a": [Array(1, 2)]}, False),
        ({"a": Array(1, 2), "b": 1}, {"a": Array(1, 2), "c": 1}, True),
        (with_array(1, 2), with_array(1, 2), False),
        (with_array(1, 2), with_array(1, 3), True),
        (Incomparable(), Incomparable(), True),
        (containing_itself(), containing_itself(), True),
    ],
)
def test_values_without_a_truth_value_are_compared_by_their_parts(old: object, new: object, expected: bool) -> None:
    assert differs(old, new) is expected
    assert not differs(old, old)


@pytest.mark.parametrize("model", [Uncompared, OwnEquality])
@pytest.mark.asyncio
async def test_callback_runs_for_a_field_that_the_model_does_not_compare(kv: Client, model: Any) -> None:
    calls: list[object] = []
    async with HotConfig(kv, "c", model=model, default=model()) as settings:
        settings.on_change(lambda old, new: calls.append("whole"))
        settings.on_change("size")(lambda old, new: calls.append("size"))
        settings.on_change("password")(lambda old, new: calls.append((old, new)))
        for password in ("second", "third"):
            await settings.update(password=password)
            await eventually(lambda password=password: calls and password in calls[-1])
    assert calls == [("first", "second"), ("second", "third")]


@pytest.mark.asyncio
async def test_model_with_an_array_runs_only_the_callbacks_whose_values_changed(kv: Client, tmp_path: Path) -> None:
    calls: list[str] = []
    await kv.put("c", {"size": 1})
    async with HotConfig(kv, "c", model=Ranking, cache=tmp_path / "cache") as settings:
        cached = tmp_path / "cache"
        await eventually(cached.exists)
        first_cache = cached.read_bytes()
        settings.on_change(lambda old, new: calls.append("whole"))
        settings.on_change("array")(lambda old, new: calls.append("array"))
        settings.on_change("size")(lambda old, new: calls.append("size"))
        same = await kv.put("c", {"size": 1, "weights": [0.5, 0.5]})
        await settings.wait_for(lambda _: settings.version == same.revision, timeout=SECONDS_MAX)
        await settings.update(size=2)
        await settings.update(weights=[0.1, 0.9])
        await eventually(lambda: "array" in calls)
    assert calls == ["whole", "size", "whole", "array"]
    assert cached.read_bytes() != first_cache
