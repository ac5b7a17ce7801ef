"""Which loads may block, and therefore leave the event loop of a blocking program."""

from __future__ import annotations

import threading
from dataclasses import dataclass
from enum import Enum
from typing import Annotated, Any, Self

import pytest
from pydantic import AfterValidator, BaseModel, Field, PrivateAttr, create_model, model_serializer

from recipes import sync
from recipes.config.documents.document import INLINE_BYTES_MAX
from recipes.config.model.binding import Binding
from recipes.config.reading.loader import LoadedConfig, Loader
from recipes.testing import EmbeddedNode

Checked = Annotated[str, AfterValidator(str.strip)]
EMPTY = [{b"": b"{}"}]


class Tree(BaseModel):
    size: int = Field(1, ge=1)
    children: list[Tree] = Field(default_factory=list)


class CheckedTree(BaseModel):
    children: dict[Checked, CheckedTree]


class Constructed(BaseModel):
    def __init__(self, **fields: Any) -> None:
        super().__init__(**fields)


class Allocated(BaseModel):
    def __new__(cls) -> Self:
        return super().__new__(cls)


class Private(BaseModel):
    _pool: object = PrivateAttr(default_factory=object)


class Generated(BaseModel):
    token: str = Field(default_factory=lambda: "token")


# An enum can run user code during validation, through its _missing_ method.
class Level(Enum):
    LOW = 1


@dataclass
class Plain:
    size: int


@dataclass
class Completed(Plain):
    def __post_init__(self) -> None:
        self.size += 1


def used_loader(kind: Any, format: Any = "json") -> Loader[Any]:
    loader = Loader(Binding("c", create_model("Settings", value=(kind | None, None)), format), [], None)
    assert loader.may_block(EMPTY), "the first load generates the schema"
    assert isinstance(loader.load(EMPTY), LoadedConfig)
    return loader


@pytest.mark.parametrize("kind", [int, dict[str, list[float]], Tree, Plain])
def test_model_that_only_declares_types_does_not_block(kind: Any) -> None:
    assert not used_loader(kind).may_block(EMPTY)


@pytest.mark.parametrize(
    "kind",
    [list[Checked], dict[str, Checked], CheckedTree, Constructed, Allocated, Private, Generated, Level, Completed],
)
def test_code_of_the_application_at_any_depth_may_block(kind: Any) -> None:
    assert used_loader(kind).may_block(EMPTY)


class Copied(BaseModel):
    def __deepcopy__(self, memo: object = None) -> Self:
        return self


@pytest.mark.parametrize(
    ("default", "expected"),
    [(Copied(), True), ({"pools": [object()]}, True), (Tree(children=[Tree()]), False), ([Plain(1), "a"], False)],
)
def test_default_counts_as_user_code_if_copying_it_may_run_any(default: object, expected: bool) -> None:
    assert Binding("c", create_model("Settings", value=(Any, default)), "json").runs_user_code is expected


def test_blocking_update_runs_the_serializer_of_a_value_on_a_pooled_thread(node: EmbeddedNode) -> None:
    threads = set()

    class Size(BaseModel):
        @model_serializer
        def dump(self) -> int:
            threads.add(threading.current_thread().name)
            return 8

    with sync.Client(node.endpoint) as kv:
        sync.ConfigStore(kv, "serialized").update({"debug": True, "size": Size()})
    assert threads == {"recipes-callbacks"}


def test_large_document_and_yaml_may_block() -> None:
    assert used_loader(int).may_block([{b"": b"{}" + b" " * INLINE_BYTES_MAX}])
    assert used_loader(int, "yaml").may_block(EMPTY)
