"""The limits on a document's nesting and aliases, and the cost of checking a document."""

from __future__ import annotations

import difflib
import json
from typing import Any
from unittest.mock import patch

import pydantic
import pytest

from recipes import Client, ConfigInvalidError, HotConfig
from recipes.config.documents.document import DocumentFormat, read_document
from recipes.config.documents.syntax import DEPTH_MAX, VALUES_MAX, Loader
from recipes.config.json_schema.schema import examine
from recipes.config.model.binding import Binding
from recipes.config.secrets.redaction import Redactor
from recipes.ctl.console.values import show
from tests.recipes.config.samples import NESTED_ALIASES, NESTED_MERGES, repeated
from tests.recipes.ctl.admin.commands import SECONDS, Kvctl, kvctl
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

__all__ = ["kvctl"]


class Settings(pydantic.BaseModel):
    size: int = 1
    a: Any = None


@pytest.mark.parametrize(
    "document",
    [NESTED_ALIASES, NESTED_MERGES, repeated("x" * 2000, "[%s]", 4), repeated(f"{{{'x' * 1000}: 1}}", "[%s]", 4)],
    ids=["lists", "merge keys", "long string", "long name"],
)
def test_aliases_that_expand_too_far_are_rejected(document: str) -> None:
    with pytest.raises(ValueError, match=r"its aliases expand to more than [\d,]+ values"):
        read_document(document, "yaml")


def test_padding_does_not_raise_the_alias_limit_beyond_its_maximum() -> None:
    with pytest.raises(ValueError, match=f"more than {VALUES_MAX:,} values"):
        read_document(f"# {'x' * 200_000}\n" + repeated("[x]", "[%s]", 6), "yaml")


def test_alias_limit_grows_with_the_document() -> None:
    fields = {f"field_{number}": "value" for number in range(20)}
    document = f"all: &all {json.dumps(fields)}\n" + "".join(f"s{number}: *all\n" for number in range(4000))
    plain = read_document(document, "yaml")
    assert isinstance(plain, dict)
    assert list(plain.values()) == [fields] * 4001


def test_secrets_are_hidden_in_a_document_that_needs_its_comments_to_stay_within_the_limit() -> None:
    document = f"# {'x' * 20_000}\npin: &pin hunter2\nspare: *pin\n" + NESTED_MERGES
    assert Redactor().with_paths([("pin",)]).scrub(["hunter2 is weak"], document, "yaml") == ["<secret> is weak"]


def nested(form: str, levels: int) -> str:
    return {
        "objects": '{"a": ' * levels + "1" + "}" * levels,
        "lists": '{"a": ' + "[" * (levels - 1) + "]" * (levels - 1) + "}",
        "arrays": "a = " + "[" * (levels - 1) + "]" * (levels - 1),
        "dotted key": "a." * (levels - 1) + "a = 1",
    }[form]


@pytest.mark.parametrize(
    ("format", "form"),
    [("json", "objects"), ("json", "lists"), ("yaml", "objects"), ("toml", "arrays"), ("toml", "dotted key")],
)
def test_nesting_is_accepted_up_to_the_limit(format: DocumentFormat, form: str) -> None:
    binding = Binding("app", Settings, format)
    binding.read({b"": nested(form, DEPTH_MAX).encode()})
    for levels in (DEPTH_MAX + 1, 2000):
        with pytest.raises(ConfigInvalidError, match="nested more than 200 levels deep"):
            binding.read({b"": nested(form, levels).encode()})


@pytest.mark.parametrize("document", ["&a [*a]", "&a {<<: *a}"])
def test_alias_inside_its_own_anchor_is_rejected(document: str) -> None:
    with pytest.raises(ValueError, match="nested more than"):
        read_document(document, "yaml")


@pytest.mark.parametrize("frame", ["%s = 1", "b = 1\n[[%s]]", "b = {%s = 1}", "b = {c = 1, %s = 1}"])
def test_deep_toml_key_is_rejected_before_it_is_parsed(frame: str) -> None:
    key = "a . 'b'.\"c\"." * 100 + "d"
    with patch("tomllib.loads") as loads, pytest.raises(ValueError, match="nested more than"):
        read_document(frame % key, "toml")
    loads.assert_not_called()


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("document", "reason"),
    [(NESTED_ALIASES, "its aliases expand"), (nested("objects", DEPTH_MAX + 1), "nested more than")],
    ids=["aliases", "nesting"],
)
async def test_document_past_a_limit_is_rejected_like_any_invalid_version(
    kv: Client, kvctl: Kvctl, document: str, reason: str
) -> None:
    assert reason in await kvctl("config", "publish", "c.yaml", stdin=document, code=1)
    assert show(document.encode(), b"c.yaml").kind == "text"
    await kv.put("c.yaml", "size: 2")
    async with HotConfig(kv, "c.yaml", model=Settings) as config:
        await kv.put("c.yaml", document)
        await eventually(lambda: config.last_error is not None)
        assert reason in str(config.last_error)
        assert config.current.size == 2
        await kv.put("c.yaml", "size: 3")
        await config.wait_for(lambda current: current.size == 3, timeout=SECONDS)


def wide_schema(count: int) -> dict[str, Any]:
    return {"properties": {f"feature_{number}_enabled": {} for number in range(count)}}


@pytest.mark.parametrize("forbids_others", [False, True])
def test_cost_of_a_suggestion_does_not_grow_with_the_schema(forbids_others: bool) -> None:
    schema = wide_schema(2000) | ({"additionalProperties": False} if forbids_others else {})
    with patch("difflib.get_close_matches", wraps=difflib.get_close_matches) as compare:
        examine({f"other_{number}": 1 for number in range(50)}, schema)
    assert 0 < sum(len(call.args[1]) for call in compare.call_args_list) < 2000


@pytest.mark.parametrize("typo", ["eature_1234_enabled", "featrue_1234_enabled", "feature_1234_enbaled"])
def test_typo_gets_its_suggestion_in_a_large_schema(typo: str) -> None:
    assert examine({typo: 1}, wide_schema(2000)).unknown_fields == {typo: "feature_1234_enabled"}


def test_many_unknown_fields_need_few_validations_and_a_field_that_a_validator_reads_is_found() -> None:
    validations = []

    class Renamed(Settings):
        @pydantic.model_validator(mode="before")
        @classmethod
        def read_old_name(cls, data: dict[str, Any]) -> dict[str, Any]:
            validations.append(data)
            return {"size": data.get("other_321", 1)}

    plain: Any = {f"other_{number}": 5 for number in range(500)}
    ignored = Binding("app", Renamed, "json").ignored_fields(plain, plain)
    assert set(ignored) == {(name,) for name in plain} - {("other_321",)}
    assert len(validations) < 50


def test_yaml_scanner_stops_at_the_first_bracket_past_the_limit() -> None:
    loader = Loader("[" * 5000 + "]" * 5000)
    with pytest.raises(ValueError, match="nested more than"):
        loader.get_single_node()
    assert loader.index == DEPTH_MAX
