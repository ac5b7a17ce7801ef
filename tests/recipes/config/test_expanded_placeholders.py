"""A write stores no value of a variable in a field that has a placeholder, but does store what the caller changed."""

from __future__ import annotations

import os
from typing import Annotated

import pytest
from pydantic import AfterValidator, BaseModel

from recipes import ConfigInvalidError, HotConfig
from recipes.config.secrets.redaction import COPY_CHARS_MIN

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, pytest.mark.one_server_suffices]

Expanded = Annotated[str, AfterValidator(os.path.expandvars)]


class Provider(BaseModel):
    name: str = ""
    key: Expanded = ""
    old_keys: list[Expanded] = []
    labels: dict[str, str] = {}
    headers: dict[str, list[Expanded]] = {}


class Mail(BaseModel):
    main: Provider = Provider()
    spare: Provider = Provider()


SECRET = "s" * COPY_CHARS_MIN


@pytest.fixture(autouse=True)
def _environment(monkeypatch):
    monkeypatch.setenv("MAIN_KEY", "main-s3cret")
    monkeypatch.setenv("SPARE_KEY", SECRET)
    monkeypatch.setenv("SHORT_WORD", SECRET[1:])


@pytest.mark.parametrize(
    ("main", "spare", "field"),
    [
        ({"key": "${MAIN_KEY}"}, {"key": "${SPARE_KEY}"}, "spare.key"),
        ({"old_keys": ["${MAIN_KEY}"]}, {"old_keys": ["${SPARE_KEY}"]}, "spare.old_keys.0"),
        ({"headers": {"token": ["${MAIN_KEY}"]}}, {"headers": {"other": ["", "${SPARE_KEY}"]}}, "spare.headers.other"),
    ],
    ids=["field", "item", "item of an entry"],
)
async def test_value_of_a_variable_is_refused_in_the_same_field_of_another_group(kv, main, spare, field):
    await kv.put("c", {"main": main})
    async with HotConfig(kv, "c", model=Mail) as settings:
        with pytest.raises(ConfigInvalidError, match=f"clear text in {field}"):
            await settings.update(spare=Provider(**spare))
    assert (await kv.get("c")).json() == {"main": main}


@pytest.mark.parametrize(
    "spare",
    [{"key": SECRET[1:]}, {"key": "no variable has this value"}, {"name": SECRET}, {"labels": {"a": SECRET}}],
    ids=["short word", "other text", "other field", "other mapping"],
)
async def test_text_that_is_no_likely_expansion_is_stored(kv, spare):
    await kv.put("c", {"main": {"key": "${MAIN_KEY}", "old_keys": ["${MAIN_KEY}"]}})
    async with HotConfig(kv, "c", model=Mail) as settings:
        await settings.update(spare=Provider(**spare))
    assert (await kv.get("c")).json()["spare"].items() >= spare.items()


async def test_changed_dump_of_all_settings_stores_the_change_and_keeps_the_placeholder(kv):
    await kv.put("c", {"main": {"old_keys": ["${MAIN_KEY}"]}})
    async with HotConfig(kv, "c", model=Mail) as settings:
        dump = settings.current.model_dump()
        dump["main"]["old_keys"].append("retired")
        await settings.update(dump)
    assert (await kv.get("c")).json()["main"]["old_keys"] == ["${MAIN_KEY}", "retired"]
