"""Which fields a generated schema marks as parsed by the application."""

from __future__ import annotations

from typing import Annotated

import pydantic

from recipes.config.json_schema.schema import problems
from recipes.config.model.schema_generator import LenientSchemaGenerator


class Database(pydantic.BaseModel):
    host: str


def from_host(value: object) -> object:
    return {"host": value} if isinstance(value, str) else value


class Settings(pydantic.BaseModel):
    primary: Annotated[Database, pydantic.BeforeValidator(from_host)]
    replica: Database


def test_parser_of_one_field_does_not_relax_the_check_of_another_field_of_the_same_type() -> None:
    schema = Settings.model_json_schema(schema_generator=LenientSchemaGenerator)
    [problem] = problems({"primary": "db1", "replica": "db2"}, schema)
    assert problem.startswith("replica: ")
