"""A writer that lacks an environment variable neither loses its placeholder nor passes it to another object."""

from __future__ import annotations

import os
from typing import Annotated, Any

import pytest
from pydantic import BaseModel, BeforeValidator, SecretStr, create_model

from tests.recipes.config.writer import Writer

BANK = {"url": "bank", "token": "$TOKEN"}


def expands_to(missing: str | None) -> BeforeValidator:
    return BeforeValidator(lambda text: os.getenv("TOKEN", missing) if text == "$TOKEN" else text)


Text = Annotated[str, expands_to("")]


class Login(BaseModel):
    token: Text = ""


class Hook(BaseModel):
    url: str = ""
    retries: int = 1
    token: Text = ""
    optional: Annotated[str | None, expands_to(None)] = None
    secret: Annotated[SecretStr, expands_to("")] = SecretStr("")
    login: Login = Login()


class Settings(BaseModel):
    hook: Hook = Hook()
    hooks: list[Hook] = []
    named: dict[str, Hook] = {}


@pytest.fixture(autouse=True)
def _without_token(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("TOKEN", raising=False)


@pytest.mark.parametrize(
    "fields", [{"token": "$TOKEN"}, {"optional": "$TOKEN"}, {"secret": "$TOKEN"}, {"login": {"token": "$TOKEN"}}]
)
def test_new_object_does_not_inherit_a_placeholder(fields: dict[str, Any], monkeypatch: pytest.MonkeyPatch) -> None:
    old = {"url": "bank", **fields}
    new = Hook(url="chat")
    changes = {"hook": new, "hooks": [new], "named": {"a": new}}
    written = Writer({"hook": old, "hooks": [old], "named": {"a": old}}, Settings).update(changes)
    monkeypatch.setenv("TOKEN", "secret")
    assert dict(Settings.model_validate(written)) == changes


def test_new_object_does_not_get_the_token_that_its_predecessor_overrode() -> None:
    writer = Writer({"hook": BANK}, Settings, base={"hook": {"token": "shared"}})
    assert writer.update({"hook": Hook(url="chat")}) == {"hook": {"url": "chat", "token": ""}}


def test_moved_item_keeps_its_placeholder() -> None:
    written = Writer({"hooks": [BANK]}, Settings).update({"hooks": [Hook(url="chat"), Hook(url="bank")]})
    assert [hook.get("token") for hook in written["hooks"]] == [None, "$TOKEN"]


def test_entry_under_another_key_keeps_its_placeholder() -> None:
    written = Writer({"named": {"a": BANK}}, Settings).update({"named": {"b": Hook(url="bank")}})
    assert written == {"named": {"b": BANK}}


def test_copy_keeps_its_placeholder() -> None:
    writer = Writer({"hooks": [BANK]}, Settings)
    edited = writer.current.hooks[0].model_copy(update={"retries": 2})
    assert writer.update({"hooks": [edited]}) == {"hooks": [BANK | {"retries": 2}]}


@pytest.mark.parametrize(("token", "kept"), [("secret", BANK), ("", {"url": "bank"})])
def test_default_from_the_same_variable_is_not_stored(token: str, kept: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TOKEN", token)
    hook: Any = create_model("Hook", __base__=Hook, token=(Text, token))
    writer = Writer({"hooks": [BANK]}, create_model("Settings", hooks=(list[hook], [])))
    assert writer.update({"hooks": [hook(url="bank", retries=2)]}) == {"hooks": [kept | {"retries": 2}]}
