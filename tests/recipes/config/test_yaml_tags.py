"""A tagged YAML value arrives as what it means, or is rejected with an error that names the tag."""

from __future__ import annotations

from typing import Any

import pytest
from pydantic import Base64Bytes, BaseModel, ConfigDict, Field, SecretBytes, create_model

from recipes import ConfigInvalidError
from recipes.config.documents.document import read_document, write_document
from recipes.config.json_schema.bases import Base
from recipes.config.json_schema.schema import problems
from recipes.config.model.binding import Binding
from recipes.config.reading.loader import Loader
from recipes.config.secrets.redaction import Redactor


class Probe(BaseModel):
    greeting: bytes = b""
    key: SecretBytes = SecretBytes(b"")
    encoded: Base64Bytes = b""
    zones: set[str] = set()
    steps: dict[str, int] = {}
    headers: list[tuple[str, int]] = []
    anything: Any = None


BINDING = Binding("c.yaml", Probe, "yaml")


@pytest.mark.parametrize(
    ("field", "text", "value"),
    [
        ("greeting", "!!binary AAFoaQ==", b"\0\x01hi"),
        ("key", "!!binary |\n  AAFo\n  aQ==", SecretBytes(b"\0\x01hi")),
        ("encoded", "/w==", b"\xff"),
        ("zones", "!!set {se, no}", {"se", "no"}),
        ("steps", "!!omap [b: 1, a: 2]", {"b": 1, "a": 2}),
        ("headers", "!!pairs [a: 1, a: 2]", [("a", 1), ("a", 2)]),
    ],
)
def test_tagged_value_is_read_from_a_document_a_base_and_a_rewritten_document(
    field: str, text: str, value: object
) -> None:
    document = f"{field}: {text}"
    for one in (document, write_document(read_document(document, "yaml"), "yaml")):
        assert getattr(BINDING.read({b"": one.encode()}), field) == value
    loader = Loader(Binding("c", Probe, "json"), [Base("common.yaml", "yaml")], None)
    assert getattr(loader.load([{b"": document.encode()}, {}]).model, field) == value


@pytest.mark.parametrize(
    "text",
    [
        "!!binary /w==",
        "!!binary A*A",
        "!!timestamp soon",
        "!!int ''",
        "!!omap [[a]: 1]",
        "!include a.yaml",
        "!Join [a]",
    ],
)
def test_error_names_the_tag(text: str) -> None:
    with pytest.raises(ConfigInvalidError, match=text.split(maxsplit=1)[0]):
        BINDING.read({b"": f"greeting: {text}".encode()})


def test_binary_data_is_a_schema_problem_only_in_a_field_that_the_model_reads() -> None:
    plain = read_document("{greeting: !!binary /w==, other: !!binary /w==}", "yaml")
    (problem,) = problems(plain, BINDING.shared_schema(), is_yaml=True)
    assert problem.startswith("greeting: !!binary")
    assert write_document(plain, "yaml").count("!!binary") == 2


def test_binary_value_in_an_untyped_field_warns() -> None:
    (warning,) = BINDING.parse({b"": b"anything: !!binary aGk="}).notes.warnings
    assert warning.startswith("anything: !!binary gives text")


def test_binary_value_is_not_decoded_twice() -> None:
    with pytest.raises(ConfigInvalidError, match=r"!!binary.*remove the tag"):
        BINDING.read({b"": b"encoded: !!binary YWJjZA=="})
    assert BINDING.read({b"": b"encoded: YWJjZA=="}).encoded == b"abcd"


def test_model_with_aliases_ignores_binary_data_in_an_unknown_field() -> None:
    class Aliased(BaseModel, populate_by_name=True):
        key: bytes = Field(b"", alias="signingKey")

    binding = Binding("c.yaml", Aliased, "yaml")
    assert binding.read({b"": b"other: !!binary /w=="}) == Aliased()
    with pytest.raises(ConfigInvalidError, match="!!binary"):
        binding.read({b"": b"key: !!binary /w=="})


@pytest.mark.parametrize("kind", [bytes, SecretBytes])
def test_binary_value_is_rejected_if_the_model_decodes_all_bytes(kind: Any) -> None:
    model = create_model("Encoded", __config__=ConfigDict(val_json_bytes="base64"), key=(kind, ...))
    binding = Binding("c.yaml", model, "yaml")
    with pytest.raises(ConfigInvalidError, match=r"!!binary.*remove the tag"):
        binding.read({b"": b"key: !!binary YWJjZA=="})
    assert binding.read({b"": b"key: YWJjZA=="}).key == kind(b"abcd")


@pytest.mark.parametrize(
    ("secret", "text"),
    [
        ("db.pw", "!!pairs [pw: 1234]"),
        ("db.main.pw", "!!pairs [main: {pw: 1234}]"),
        ("db.*.pw", "!!pairs [pw: 1234]"),
        ("db.pw", "!!omap [pw: 1234]"),
        ("db.*.pw", "!!omap [pw: 1234]"),
        ("db.pw", "!!set {pw, 1234}"),
    ],
)
def test_numeric_secret_in_a_tagged_collection_is_redacted(secret: str, text: str) -> None:
    shown = Redactor().with_paths([tuple(secret.split("."))]).render(f"db: {text}\nports: [80]", "yaml")
    assert "1234" not in shown
    assert "80" in shown
