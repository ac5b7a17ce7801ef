"""Checking documents without the program: never stricter than pydantic, and as strict where the schema says it."""

from __future__ import annotations

import datetime
import decimal
import enum
import json
from typing import Annotated, Literal

import pydantic
import pytest

from recipes.client.types import Json
from recipes.config.hot_config import check_field
from recipes.config.json_schema.schema import problems, unknown_fields


class Color(enum.Enum):
    RED = "r"
    BLUE = "b"


class Database(pydantic.BaseModel):
    host: str = "localhost"
    size: int = pydantic.Field(default=3, gt=0)

    @property
    def url(self) -> str:
        return f"db://{self.host}"


class Settings(pydantic.BaseModel):
    pool: int = pydantic.Field(default=4, ge=1, le=100)
    db: Database | None = None
    color: Color = Color.RED
    ratio: float = 0.5
    tags: list[str] = []
    others: dict[str, Database] = {}
    price: decimal.Decimal = decimal.Decimal(1)
    pause: datetime.timedelta = datetime.timedelta(1)
    debug: bool = False
    either: int | str = 3
    mode: Literal["a", 1] = "a"
    even: Annotated[int, pydantic.Field(multiple_of=2)] = 2
    pair: tuple[int, str] = (1, "a")
    name: str = pydantic.Field(default="app", min_length=2, max_length=5, pattern="^[a-z]+$")


ADAPTER = pydantic.TypeAdapter(Settings)
SCHEMA = ADAPTER.json_schema()


@pytest.mark.parametrize(
    "document",
    [
        {},
        {"pool": "7", "ratio": "1_000", "debug": "yes", "price": "1.5", "pause": "PT3S"},
        {"pool": True, "debug": 1.0, "price": 1.5, "pause": 3, "either": "x", "mode": 1, "pair": [1, "b"]},
        {"db": None, "color": "b", "others": {"a": {"size": 1}}, "name": "web"},
        {"pool": 0},
        {"pool": 101},
        {"pool": 1.5},
        {"pool": None},
        {"db": {"size": 0}},
        {"color": "g"},
        {"tags": "a"},
        {"tags": [1]},
        {"others": {"a": {"size": 0}}},
        {"debug": "maybe"},
        {"debug": 2},
        {"either": []},
        {"mode": "b"},
        {"even": 3},
        {"pair": ["a", "b"]},
        {"pair": [1]},
        {"name": "a"},
        {"name": "abcdef"},
        {"name": "A-1"},
        [],
        "text",
    ],
    ids=json.dumps,
)
def test_config_schema_check_rejects_exactly_the_documents_that_pydantic_rejects(document: Json) -> None:
    try:
        ADAPTER.validate_json(json.dumps(document))
    except pydantic.ValidationError:
        assert problems(document, SCHEMA)
    else:
        assert problems(document, SCHEMA) == []


def test_config_schema_problems_include_the_field_path() -> None:
    document: Json = {"others": {"a": {"size": 0}}, "db": {"size": 0}, "tags": ["a", 1]}
    assert problems(document, SCHEMA) == [
        "others.a.size: should be above 0",
        "db.size: should be above 0",
        "tags.1: should be a string",
    ]


def test_unknown_config_fields_are_listed_with_spelling_suggestions() -> None:
    document: Json = {"db": {"hots": "a"}, "others": {"any name": {"sise": 1}}, "poll": 3, "something": 1, "pool": 2}
    assert unknown_fields(document, SCHEMA) == {
        ("db", "hots"): "host",
        ("others", "any name", "sise"): "size",
        ("poll",): "pool",
        ("something",): "",
    }


def test_config_schema_check_validates_recursive_models() -> None:
    schema: dict[str, Json] = {
        "$defs": {"Node": {"type": "object", "properties": {"next": {"$ref": "#/$defs/Node"}}}},
        "$ref": "#/$defs/Node",
    }
    deep: Json = {}
    for _ in range(200):
        deep = {"next": deep}
    assert problems(deep, schema) == []
    assert unknown_fields(deep, schema) == {}
    assert problems({"next": 3}, schema) == ["next: should be a group of fields, such as 'next'"]


@pytest.mark.parametrize("path", ["pool", "db", "db.host", "db.url", "others.any.size", "price.real"])
def test_config_field_path_check_accepts_paths_that_exist_in_the_model(path: str) -> None:
    check_field(Settings, path)


def test_config_field_path_check_rejects_a_misspelled_path_with_a_suggestion() -> None:
    with pytest.raises(ValueError, match=r"'db.hots': Database has no field 'hots': did you mean 'host'\?"):
        check_field(Settings, "db.hots")
    check_field(dict[str, int], "anything")
