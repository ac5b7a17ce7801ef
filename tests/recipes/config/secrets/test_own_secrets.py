"""Which values of a model count as secrets that no document contains, and how many of them are remembered."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import pytest
from pydantic import BaseModel, SecretBytes, SecretStr
from pydantic_settings import BaseSettings

from recipes.config.secrets import own_secrets
from recipes.config.secrets.model_secrets import Leaf
from recipes.config.secrets.own_secrets import OwnSecret, OwnSecrets, own_secrets_in

SECRET = "s3cret"
"""This is as short as a secret can be if it is to be recognized inside other values."""

URL = f"db://ada:{SECRET}@main"


class Model(BaseModel):
    password: SecretStr = SecretStr("")
    key: SecretBytes = SecretBytes(b"")
    url: str = ""


class HardCoded(BaseModel):
    password: SecretStr = SecretStr(SECRET)
    url: str = URL


class HardCodedUrl(HardCoded):
    password: SecretStr = SecretStr("")


@dataclass
class Plain:
    password: SecretStr
    url: str = ""


class Environment(BaseSettings, env_prefix="OWN_SECRETS_"):
    password: SecretStr = SecretStr("")
    url: str = ""
    code: str = ""
    port: int = 0


def found(model: object, documents: list[Any] | None, files: tuple[str, ...] = ()) -> dict[str, bool]:
    """Return the fields that have an own secret, each with whether that secret replaces a stored value."""
    secrets, _ = own_secrets_in(model, (), documents, files)
    return {".".join(one.path): one.has_placeholder for one in secrets}


@pytest.mark.parametrize(
    ("model", "documents", "expected"),
    [
        pytest.param(Model(password=SECRET), [{"password": SECRET}], {}, id="stored"),
        pytest.param(Model(password=SECRET), [{"password": f" {SECRET} "}], {}, id="stripped"),
        pytest.param(Model(password=f"{SECRET}/"), [{"password": SECRET}], {}, id="with a trailing slash"),
        pytest.param(Model(password=SECRET), None, {}, id="passed by the program"),
        pytest.param(HardCoded(), [{}], {}, id="default of the class"),
        pytest.param(Model(password=SECRET), [{}], {"password": False}, id="added by a validator"),
        pytest.param(Plain(SecretStr(SECRET)), [{"password": "vault:db"}], {"password": True}, id="resolved"),
        pytest.param(Environment(password=SECRET), None, {"password": False}, id="from a settings class"),
    ],
)
def test_secret_is_own_only_if_neither_a_document_nor_the_program_contains_it(
    model: object, documents: list[Any] | None, expected: dict[str, bool]
) -> None:
    assert found(model, documents) == expected


def test_secret_that_the_program_has_read_from_a_variable_is_own(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DB_PASSWORD", SECRET)
    assert found(HardCoded(), None) == {"password": False}


def test_binary_secret_is_remembered_once_in_the_form_that_a_document_would_have() -> None:
    secrets, _ = own_secrets_in(Model(key=b"two\nlines"), (), [{}], ())
    assert [one.text for one in secrets] == ["two\nlines"]


def test_content_of_a_secret_file_is_secret_in_any_field_but_only_of_a_settings_class() -> None:
    assert found(Environment(code=SECRET, url="main"), [{}], (SECRET,)) == {"code": False}
    assert found(Model(url=SECRET), [{}], (SECRET,)) == {}


@pytest.mark.parametrize(
    ("model", "document", "expected"),
    [
        pytest.param(Model(password=SECRET, url=URL), {}, False, id="derived"),
        pytest.param(Model(password=SECRET, url=URL), {"url": "db://main"}, True, id="derived from a stored value"),
        pytest.param(Model(password=SECRET, url="db://main"), {}, None, id="unrelated"),
        pytest.param(Model(password=SECRET, url=SECRET), {}, None, id="equal"),
        pytest.param(Model(password=SECRET[:-1], url=URL), {}, None, id="short secret"),
        pytest.param(HardCodedUrl(password=SECRET), {}, None, id="default of the class"),
    ],
)
def test_value_that_a_validator_has_built_around_an_own_secret_is_one_too(
    model: object, document: dict[str, str], expected: bool | None
) -> None:
    assert found(model, [document]).get("url") is expected


@pytest.mark.parametrize(
    ("model", "document", "variable", "expected"),
    [
        pytest.param(Model(url=URL), {"url": "db://ada:$PW@main"}, SECRET, {"url": True}, id="expanded"),
        pytest.param(Model(url=URL), {"template": "$PW"}, SECRET, {"url": True}, id="from another field"),
        pytest.param(Plain(SecretStr(""), URL), {"url": "$PW"}, SECRET, {"url": True}, id="dataclass"),
        pytest.param(Model(url=URL), {"url": "$PW"}, SECRET[:-1], {}, id="short value"),
        pytest.param(Model(url="db://main"), {"url": "$PW"}, SECRET, {}, id="not expanded"),
        pytest.param(Model(url=URL), {"url": URL, "template": "$PW"}, SECRET, {}, id="stored"),
        pytest.param(HardCodedUrl(), {"template": "$PW"}, SECRET, {}, id="default of the class"),
    ],
)
def test_value_in_which_a_placeholder_was_expanded_is_an_own_secret(
    monkeypatch: pytest.MonkeyPatch, model: object, document: dict[str, str], variable: str, expected: dict[str, bool]
) -> None:
    monkeypatch.setenv("PW", variable)
    assert found(model, [document]) == expected


@pytest.mark.parametrize(
    ("model", "document", "expected"),
    [
        pytest.param(Environment(url="db", code="x", port=5432), {}, ["db"], id="no character or number"),
        pytest.param(Environment(url="db"), {"url": "db"}, [], id="stored"),
        pytest.param(Model(password=SECRET, url="db"), {}, [SECRET], id="only the secrets of another model"),
    ],
)
def test_strings_from_outside_are_listed_if_their_identity_can_be_recognized(
    model: object, document: dict[str, str], expected: list[str]
) -> None:
    _, loaded = own_secrets_in(model, (), [document], ())
    assert [leaf.value for leaf in loaded] == expected


def test_only_the_newest_secrets_and_strings_are_remembered(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(own_secrets, "REMEMBERED_MAX", 2)
    remembered = OwnSecrets()
    for text in ("first", "second", "third"):
        remembered.remember([OwnSecret(("token",), text, None, False)], [Leaf(text, ("token",))])
    assert [one.text for one in remembered.all()] == list(remembered.loaded.values()) == ["second", "third"]
