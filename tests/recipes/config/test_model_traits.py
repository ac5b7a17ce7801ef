"""What a process may reveal of its default, and what the tools can conclude from its model. No server is needed."""

from __future__ import annotations

import dataclasses
import enum
from typing import Annotated, Any, Literal

import pytest
from pydantic import AfterValidator, AnyUrl, BaseModel, Field, SecretStr
from pydantic.json_schema import SkipJsonSchema

from recipes import Flag
from recipes.config.documents.document import is_inside
from recipes.config.documents.rollout import decode_paths
from recipes.config.model.binding import Binding
from recipes.config.model.presets import is_preset_group, may_have_presets, reportable_values


class Speed(enum.Enum):
    SLOW = "slow"
    FAST = "fast"


class Database(BaseModel):
    host: str = "localhost"
    port: int = 5432


class Socket(BaseModel):
    path: str = "db.sock"


@dataclasses.dataclass
class Limits:
    burst: int = 0
    unprinted: int = dataclasses.field(default=0, repr=False)


class Settings(BaseModel):
    size: int = 10
    ratio: float = 1.0
    debug: bool = True
    level: Literal["info", "debug"] = "info"
    speed: Speed = Speed.SLOW
    db: Database = Database()
    limits: Limits = Limits()
    token: SecretStr = SecretStr("")
    pin: int = Field(0, json_schema_extra={"writeOnly": True})
    unprinted: int = Field(0, repr=False)
    excluded: int = Field(0, exclude=True)
    skipped: SkipJsonSchema[int] = 0
    hosts: list[str] = []


def schema_of(default):
    """Return the schema that a process with this argument ``default=`` stores."""
    return Binding("c", type(default), "json").shared_schema(default)


@pytest.mark.parametrize(
    ("given", "reported"),
    [
        ({}, {}),
        ({"size": 50, "ratio": 0.5, "debug": False}, {("size",): 50, ("ratio",): 0.5, ("debug",): False}),
        ({"level": "debug", "speed": "fast"}, {("level",): "debug", ("speed",): "fast"}),
        ({"db": {"host": "private", "port": 1}}, {("db", "port"): 1}),
        ({"limits": Limits(burst=1, unprinted=2)}, {("limits", "burst"): 1}),
        ({"token": "private", "pin": 1234, "hosts": ["private"]}, {}),
        ({"unprinted": 1, "excluded": 2, "skipped": 3}, {}),
    ],
)
def test_process_reveals_only_the_numbers_and_choices_that_it_presets_and_does_not_hide(given, reported):
    default = Settings(**given)
    assert reportable_values(default, schema_of(default)) == reported


class PresetField(BaseModel):
    db: Database = Database(port=1)


class Nested(BaseModel):
    inner: PresetField | None = None


@pytest.mark.parametrize(
    ("default", "expected"),
    [(Settings(), False), (Settings(size=1), True), (PresetField(), True), (Nested(), True)],
    ids=["class defaults", "argument", "field", "field of an optional group"],
)
def test_presets_are_found_wherever_the_model_declares_them(default, expected):
    assert may_have_presets(schema_of(default)) is expected


def test_presets_are_found_in_a_variant_of_a_union():
    assert may_have_presets({"anyOf": [{"type": "null"}, schema_of(PresetField())]})


@pytest.mark.parametrize(("name", "expected"), [("db", True), ("either", False), ("beta", False), ("size", False)])
def test_preset_group_is_a_nested_model_of_one_class(name, expected):
    class Mixed(BaseModel):
        db: Database = Database(port=1)
        either: Database | Socket = Database(port=1)
        beta: Flag = Flag(enabled=True)
        size: int = 1

    assert is_preset_group(schema_of(Mixed(size=2)), (name,)) is expected


class Plain(BaseModel):
    url: AnyUrl | None = None
    db: Database = Database()


class Validated(Plain):
    millis: Annotated[int, AfterValidator(lambda seconds: seconds * 1000)] = 0


class Constructed(Plain):
    def __init__(self, **fields: Any) -> None:
        super().__init__(**fields)


class PostInitialized(Plain):
    def model_post_init(self, context: object) -> None:
        self.url = None


@pytest.mark.parametrize(
    ("model", "expected"), [(Plain, False), (Validated, True), (Constructed, True), (PostInitialized, True)]
)
def test_only_the_applications_code_counts_as_converting_a_value(model, expected):
    assert Binding("c", model, "json").traits.met_validator is expected


@pytest.mark.parametrize(
    ("model", "changes", "is_explicit"),
    [
        (Database, {"host": "a"}, True),
        (Database, {"host": "a", "port": 1}, False),
        (Database, {"host": "a", "port": 1, "extra": 2}, False),
        (Database, Database(), False),
        (Socket, {"path": "a"}, True),
    ],
    ids=["some fields", "all fields", "more fields", "object", "the only field"],
)
def test_values_are_explicit_unless_they_look_like_a_dump(model, changes, is_explicit):
    assert Binding("c", model, "json").named_values(changes) == (changes if is_explicit else {})


@pytest.mark.parametrize(
    ("path", "group", "expected"),
    [
        (("db",), ("db",), True),
        (("db", "port"), ("db",), True),
        (("db",), (), True),
        (("db",), ("db", "port"), False),
        (("cache", "db"), ("db",), False),
    ],
)
def test_field_is_inside_itself_and_the_groups_above_it(path, group, expected):
    assert is_inside(path, [group]) is expected


@pytest.mark.parametrize(("stored", "paths"), [(None, ()), (7, ()), ([["db", 0], [], "size"], (("db", "0"),))], ids=str)
def test_malformed_paths_in_a_record_are_ignored(stored, paths):
    assert decode_paths(stored) == paths
