"""A reload parses its text once, and finds the unknown fields with a few validations."""

from __future__ import annotations

import cProfile
import json
import os
import random
import tracemalloc
from typing import Any
from unittest.mock import Mock
from uuid import uuid4

import pytest
import yaml
from pydantic import AliasChoices, BaseModel, Field, SecretStr, field_validator, model_validator

from recipes.config.documents.document import has_field, read_document
from recipes.config.model.binding import Binding
from recipes.config.reading.loader import LoadedConfig, Loader
from recipes.config.secrets.redaction import _copies
from tests.recipes.config.writer import Writer


class Tenant(BaseModel):
    rate: int = 1


class Site(BaseModel):
    zone: str = Field("", validation_alias=AliasChoices("zone", "region"))


class LegacySite(BaseModel):
    zone: str = ""

    @model_validator(mode="before")
    @classmethod
    def rename(cls, data: Any) -> Any:
        data["zone"] = data.pop("region", "")
        return data


class Hosting(BaseModel):
    tenants: dict[str, Tenant] = {}
    sites: list[Site] = []
    legacy: list[LegacySite] = []
    mixed: list[Site | Tenant] = []


def load(document: Any, model: Any = Hosting, format: Any = "json") -> LoadedConfig[Any]:
    loaded = Loader(Binding("c", model, format), [], None).load([{b"": json.dumps(document).encode()}])
    assert isinstance(loaded, LoadedConfig)
    return loaded


def tenants(count: int, **fields: object) -> dict[str, Any]:
    return {f"t{number}": dict(fields) for number in range(count)}


@pytest.mark.parametrize(
    ("document", "unknown"),
    [
        ({"tenants": tenants(60, region="eu")}, 60),
        ({"sites": [{"region": "eu"}] * 40}, 0),
        ({"sites": [{"region": "eu"}, {"region": "eu", "zone": "us"}] * 30}, 30),
        ({"legacy": [{"region": "eu"}] * 60}, 0),
    ],
    ids=["new field", "alias", "shadowed alias", "read by a validator"],
)
def test_repeated_name_takes_a_few_validations(document: Any, unknown: int) -> None:
    validated = Mock()

    class Counted(Hosting):
        def model_post_init(self, context: object) -> None:
            validated()

    assert len(load(document, Counted).unknown_fields) == unknown
    assert validated.call_count <= 4


def test_unchanged_document_is_validated_once_for_all_its_unknown_fields() -> None:
    validated = Mock()

    class Counted(Hosting):
        def model_post_init(self, context: object) -> None:
            validated()

    document: Any = {f"unknown{number}": 1 for number in range(10)}
    assert len(Binding("c", Counted, "json").ignored_fields(document, document)) == 10
    assert validated.call_count == 1 + 10


def test_misspelt_field_is_reported_among_many_other_names() -> None:
    document = {"tenants": tenants(60, added=1) | {"new": {"rtae": 2}}, "legacy": [{"region": "eu"}] * 60}
    assert load(document).unknown_fields["tenants.new.rtae"] == "rate"


@pytest.mark.parametrize(("field", "count"), [("sites", 60), ("mixed", 60), ("legacy", 49)])
def test_unknown_field_is_reported_although_another_model_reads_its_name(field: str, count: int) -> None:
    document = {"tenants": tenants(count, region="eu"), field: [{"region": "us"}]}
    assert list(load(document).unknown_fields) == [f"tenants.{name}.region" for name in tenants(count)]


@pytest.mark.parametrize("field", ["sites", "mixed", "legacy"])
def test_update_keeps_an_unknown_field_although_another_model_reads_its_name(field: str) -> None:
    writer = Writer({"tenants": tenants(51, region="eu"), field: [{"region": "us"}]}, Hosting)
    assert writer.update({"tenants": tenants(51, rate=3)})["tenants"] == tenants(51, rate=3, region="eu")


def test_unknown_field_is_reported_although_it_is_a_frequent_alias_in_its_union() -> None:
    class Pool(BaseModel):
        size: int
        rate: int

    class Cluster(BaseModel):
        members: list[Pool | Site]

    members = [{"size": 1, "rate": 2, "region": "eu"}, *[{"region": "eu"}] * 60]
    assert list(load({"members": members}, Cluster).unknown_fields) == ["members.0.region"]


class Ranking(BaseModel):
    tenants: list[Tenant]

    @field_validator("tenants", mode="before")
    @classmethod
    def sort(cls, items: list[Any]) -> list[Any]:
        return sorted(items, key=lambda item: dict(item).get("order", 0))


@pytest.mark.parametrize("count", [12, 60])
def test_undeclared_field_that_decides_an_items_position_is_not_reported_as_unknown(count: int) -> None:
    stored = [{"rate": 100 + number, "order": number} for number in range(count)]
    # Removing `order` would move every item except the first two, so only those two may be reported.
    assert set(load({"tenants": stored}, Ranking).unknown_fields) <= {"tenants.0.order", "tenants.1.order"}


def test_update_edits_an_item_whose_undeclared_field_a_validator_sorts_by() -> None:
    stored = [{"rate": 100 + number, "order": number} for number in range(12)]
    writer = Writer({"tenants": stored}, Ranking)
    edited = list(writer.current.tenants)
    edited[5] = Tenant(rate=2)
    assert writer.update({"tenants": edited}) == {"tenants": [*stored[:5], {"rate": 2, "order": 5}, *stored[6:]]}


def test_only_the_plain_spelling_of_an_index_names_an_item() -> None:
    assert [name for name in ("0", "1", "2", "01", "-1", "a", "") if has_field(["x", "y"], (name,))] == ["0", "1"]


def test_yaml_is_parsed_once(monkeypatch: pytest.MonkeyPatch) -> None:
    parse = Mock(wraps=yaml.load)
    monkeypatch.setattr(yaml, "load", parse)
    load({"sites": [{"zone": str(uuid4()), "added": 1}]}, format="yaml")
    assert parse.call_count == 1


def test_changing_parsed_yaml_does_not_affect_a_later_parse() -> None:
    document = {"legacy": [{"region": "eu"}]}
    parsed: Any = read_document(json.dumps(document), "yaml")
    parsed["legacy"][0].clear()
    # Load twice, because the model's validator also mutates the parsed document.
    for _ in range(2):
        assert load(document, format="yaml").model.legacy[0].zone == "eu"


def test_unknown_fields_beside_secrets_take_a_linear_number_of_calls() -> None:
    class Account(BaseModel):
        key: SecretStr

    def calls(count: int) -> int:
        accounts = [{"key": f"live-key-{number}", "region": "eu-west-1"} for number in range(count)]
        with cProfile.Profile() as profile:
            assert len(load(accounts, list[Account]).unknown_fields) == count
        return sum(entry.callcount for entry in profile.getstats() if "redaction.py" in str(entry.code))

    assert calls(120) < 15 * calls(12)


def test_applications_own_yaml_constructor_runs_for_each_parse(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(yaml.SafeLoader.yaml_multi_constructors, "!env:", lambda loader, name, node: os.environ[name])
    for password in ("old", "rotated"):
        monkeypatch.setenv("PASSWORD", password)
        assert read_document("password: !env:PASSWORD", "yaml") == {"password": password}


@pytest.mark.parametrize("count", [1, 300])
def test_copy_of_a_secret_in_a_long_value_is_found_with_little_memory(count: int) -> None:
    secrets = [f"{number:03}-key" for number in range(count)]
    bundle = random.Random(0).randbytes(15_000).hex()
    document: Any = {"bundle": bundle + secrets[-1], "similar": "000-kez"}
    tracemalloc.start()
    try:
        assert list(_copies(document, secrets)) == [("bundle",)]
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 30 * len(bundle)
