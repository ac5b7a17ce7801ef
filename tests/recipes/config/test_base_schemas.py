"""What a model takes from a base, and the schemas by which tools check edits of a layered configuration."""

from __future__ import annotations

import json
from typing import Any

import pytest
from pydantic import AliasPath, BaseModel, Field, create_model

from recipes import ConfigInvalidError
from recipes.config.json_schema.bases import (
    Base,
    bases_in,
    check_inherited_lists,
    checked_bases,
    dependents_in,
    leaves,
    schema_for_base,
    schema_with_bases,
    sources,
)
from recipes.config.json_schema.schema import problems
from recipes.config.model.binding import Binding
from recipes.config.reading.loader import Loader
from recipes.config.reporting.stored_schema import merged_schema

COMMON = Base("common", "json")


class Server(BaseModel, extra="forbid"):
    host: str
    port: int = 80


class Fleet(BaseModel, extra="forbid"):
    name: str
    main: Server | None = None
    servers: list[Server] = []
    by_zone: dict[str, Server] = {}
    weights: dict[str, int] = {}
    either: Server | dict[str, int] = {}
    anything: Any = None
    timeout: int = Field(1, validation_alias=AliasPath("http", "timeout"))


def load(*documents: object, default: Fleet | None = None) -> Any:
    raws = [{} if one is None else {b"": json.dumps(one).encode()} for one in documents]
    return Loader(Binding("c", Fleet, "json"), [COMMON], default).load(raws)


def schema_of(model: type[BaseModel], default: BaseModel | None = None) -> dict[str, Any]:
    return Binding("c", model, "json").shared_schema(default)


@pytest.mark.parametrize(
    "fields",
    [
        {"servers": [{"host": "a"}]},
        {"by_zone": {"eu": {"host": "a"}}},
        {"weights": {"eu": 1}},
        {"either": {"eu": 1}},
        {"anything": {"eu": [{"a": 1}]}},
        {"http": {"timeout": 5}},
    ],
    ids=lambda fields: next(iter(fields)),
)
def test_field_of_a_base_is_read_as_if_the_own_document_had_it(fields: dict[str, object]) -> None:
    assert load(fields, {"name": "a"}).model == Fleet.model_validate({"name": "a", **fields})


def test_fields_for_other_models_are_ignored_inside_the_containers_of_a_base() -> None:
    server = {"host": "a", "replica": "b"}
    model = load({"servers": [server], "by_zone": {"eu": server}}, {"name": "a"}).model
    assert (model.servers, model.by_zone) == ([Server(host="a")], {"eu": Server(host="a")})


def test_null_and_a_group_replace_each_other() -> None:
    assert load({"main": {"host": "a"}}, {"name": "a", "main": None}).model.main is None
    assert load({"main": None}, {"name": "a", "main": {"host": "b"}}).model.main == Server(host="b")


def test_default_argument_applies_only_while_no_own_document_is_stored() -> None:
    default = Fleet(name="default", weights={"eu": 1})
    assert load({"name": "base"}, None, default=default).model == Fleet(name="base", weights={"eu": 1})
    assert load({"name": "base"}, {}, default=default).model == Fleet(name="base")
    assert load({"name": "base"}, None).model == Fleet(name="base")


def test_document_that_exhausts_the_stack_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    def merge(layers: object, schema: object) -> None:
        raise RecursionError

    monkeypatch.setattr("recipes.config.model.binding.merge", merge)
    assert isinstance(load({}, {"name": "a"}).error, ConfigInvalidError)


def test_configuration_may_have_16_bases() -> None:
    keys = [f"base-{number}" for number in range(17)]
    assert [base.key for base in checked_bases("c", keys[:16], is_tree=False)] == keys[:16]
    with pytest.raises(ValueError, match="at most 16"):
        checked_bases("c", keys, is_tree=False)


def test_base_that_is_not_a_string_is_rejected() -> None:
    with pytest.raises(TypeError, match="list of keys"):
        checked_bases("c", ["common", b"eu"], is_tree=False)


def test_lists_and_empty_groups_count_as_one_value() -> None:
    assert dict(leaves({"a": {"b": [1], "c": {}}})) == {("a", "b"): [1], ("a", "c"): {}}
    assert dict(leaves({})) == {}


def test_empty_group_has_no_source() -> None:
    layers = {"base": {"db": {"host": "a", "port": 1}, "limits": {}}, "own": {"db": {"port": 2}}}
    assert sources(layers, {}) == {("db", "host"): "base", ("db", "port"): "own"}


@pytest.mark.parametrize(
    ("stored", "path"),
    [({}, ("hosts",)), ({}, ("ports", "0")), ({}, ("db", "host")), ({"hosts": ["b"]}, ("hosts", "0"))],
)
def test_edit_is_refused_only_inside_a_list_that_only_a_base_has(stored: Any, path: tuple[str, ...]) -> None:
    inherited = {"hosts": ["a"], "db": None}
    check_inherited_lists(inherited, stored, [path])
    with pytest.raises(ValueError, match="hosts is a list in a base"):
        check_inherited_lists(inherited, {}, [path, ("hosts", "0")])


def test_schema_requires_no_field_that_a_base_could_supply() -> None:
    document = {"main": {"port": 1}}
    assert len(problems(document, schema_with_bases(schema_of(Fleet), []))) == 2
    assert problems(document, schema_with_bases(schema_of(Fleet), [COMMON])) == []


def test_schema_of_a_base_checks_values_but_allows_missing_and_foreign_fields() -> None:
    schema = schema_for_base(schema_of(Fleet), "c", "json")
    assert problems({"sender": "a", "main": {"replica": "b"}}, schema) == []
    for invalid in ({"main": {"port": "many"}}, {"weights": {"eu": "many"}}, {"servers": [{"port": "many"}]}):
        assert len(problems(invalid, schema)) == 1


def test_schema_of_a_base_keeps_other_false_rules_and_fields_named_like_a_keyword() -> None:
    fields = {"$ref": {"type": "integer"}, "debug": {"const": False}}
    assert schema_for_base({"properties": fields}, "c", "json")["properties"] == fields


def test_classes_of_the_same_name_stay_apart_in_the_schema_of_a_base() -> None:
    mailer = create_model("Mailer", smtp=(create_model("Server", port=(bool, False)), ...))
    ours = schema_for_base(schema_of(Fleet), "c", "json")
    schema = merged_schema(schema_for_base(schema_of(mailer), "mail", "yaml"), ours)
    assert problems({"main": {"port": 25}, "smtp": {"port": True}}, schema) == []
    assert len(problems({"main": {"port": "many"}, "smtp": {"port": 25}}, schema)) == 2
    assert dependents_in(schema) == {"c": "json", "mail": "yaml"}
    # Processes of different releases must give a definition the same name, or each start would rewrite the schema.
    assert list(ours["$defs"]) == ["Server.a5047ec9"]


def test_schema_of_a_base_describes_the_default_argument_by_group() -> None:
    default = Fleet(name="a", main=Server(host="a", port=1))
    schema = schema_for_base(schema_of(Fleet, default), "c", "json")
    described = {name: rules["x-presets"] for name, rules in schema["properties"].items() if rules.get("x-presets")}
    assert (schema["x-presets"], described) == ([], {"main": [{"fields": {"host": {}, "port": {}}}]})


def test_corrupt_marks_in_a_stored_schema_are_skipped() -> None:
    assert bases_in({"x-bases": ["a.yaml", "", "b/", 7]}) == [Base("a.yaml", "yaml")]
    assert len(bases_in({"x-bases": [f"base-{number}" for number in range(20)]})) == 16
    assert dependents_in({"x-dependents": {"a": "json", "": "json", "b/": "json"}}) == {"a": "json"}
    assert (bases_in({"x-bases": "a"}), dependents_in({"x-dependents": ["a"]})) == ([], {})
