"""A new document that processes would misread is refused, and a stored one keeps working."""

from __future__ import annotations

from datetime import time, timedelta
from decimal import Decimal

import pytest
from pydantic import BaseModel

from recipes import Client, ConfigInvalidError, ConfigStore, HotConfig
from recipes.config.model.binding import Binding
from recipes.config.writing.ambiguities import new_ambiguities
from tests.recipes.config.commands import config, store_schemas

__all__ = ["config"]

LONG = "0.123456789012345678901"


class Settings(BaseModel):
    session: timedelta | None = None
    opens: time | None = None
    seconds: int = 0
    rate: Decimal = Decimal(0)
    fees: dict[str, Decimal] = {}
    ratio: float = 0
    db: dict[str, str] | None = None


SCHEMA = Binding("c", Settings, "yaml").shared_schema()


@pytest.mark.parametrize(
    ("format", "text", "error"),
    [
        ("yaml", "session: 10:30", "session: YAML reads 10:30 as minutes and seconds: write 10:30:00"),
        ("yaml", "session: 9:30", "write 9:30:00"),
        ("yaml", "db: {host: a}\nseconds: 1\ndb: {user: b}", "the section db occurs twice"),
        ("yaml", "db: {host: a}\ndb:", "the section db occurs twice"),
        ("json", '{"a": [{"db": {"host": "a"}, "db": {}}]}', "the section db occurs twice"),
        ("json", f'{{"rate": {LONG}}}', "rate: a Decimal would lose digits of this number: quote it"),
        ("json", '{"rate": 1234567890123456789e-3}', "rate: a Decimal"),
        ("json", '{"rate": 1234567890.0999999}', "rate: a Decimal"),
        ("yaml", f"fees: {{eu: {LONG}}}", "fees.eu: a Decimal"),
        ("toml", "ratio = inf\rrate = 1_234_567_890_123_456.7", "rate: a Decimal"),
    ],
)
def test_ambiguity_is_an_error_unless_the_active_version_has_it(format, text, error) -> None:
    (found,) = new_ambiguities(text, None, format, SCHEMA)
    assert error in found
    assert new_ambiguities(text, text, format, SCHEMA) == []


@pytest.mark.parametrize(
    "text",
    [
        "session: 09:30",
        "session: '10:30'",
        "session: 10:30:00",
        "session: 10:30.5",
        "opens: 10:30\nseconds: 1:30",
        "seconds: 1\nseconds: 2",
        "a: &a {x: y}\nb: &b {z: y}\ndb: {<<: *a, <<: *b}",
        f"rate: '{LONG}'\nratio: {LONG}",
        "rate: 0.30000000000000004\nfees: {b: 1.500000000000000000, c: 12345678901234567890}",
    ],
)
def test_clear_yaml_is_accepted(text: str) -> None:
    assert new_ambiguities(text, None, "yaml", SCHEMA) == []


def test_new_value_in_a_section_that_is_already_repeated_is_refused() -> None:
    assert new_ambiguities("db: {a: b, c: d}\ndb: {}", "db: {a: b}\ndb: {}", "yaml", {})


def test_long_number_is_refused_while_its_type_is_unknown() -> None:
    assert new_ambiguities(f"rate = {LONG}", "not TOML", "toml", {})
    assert not new_ambiguities("ratio = 0.10000000000000001", None, "toml", {})


@pytest.mark.asyncio
async def test_program_refuses_before_it_has_stored_its_schema_and_the_advice_works(kv: Client) -> None:
    settings = HotConfig(kv, "c.yaml", model=Settings)
    with pytest.raises(ConfigInvalidError, match="is ambiguous: session"):
        await settings.store.publish("session: 10:30")
    with pytest.raises(ConfigInvalidError, match="is ambiguous: rate"):
        await settings.store.stage(f"rate: {LONG}", percent=10)
    await settings.store.publish(f"session: 10:30:00\nrate: '{LONG}'")
    async with settings:
        assert settings.current == Settings(session=timedelta(hours=10.5), rate=Decimal(LONG))


@pytest.mark.asyncio
async def test_stored_document_can_be_read_edited_rolled_back_and_published_again(kv: Client) -> None:
    text = "session: 10:30\ndb: {host: a}\ndb: {user: b}\n"
    first = await ConfigStore(kv, "c.yaml").publish(text, check=False)
    async with HotConfig(kv, "c.yaml", model=Settings) as settings:
        await settings.store.publish(f"{text}seconds: 1\n")
        await settings.update(session=5)
        await settings.store.publish(text)
        await settings.update(session=6)
        version = await settings.store.rollback(first)
        await settings.wait_for(lambda now: settings.version == version, timeout=60)
        assert settings.current == Settings(session=timedelta(seconds=630), db={"user": "b"})


@pytest.mark.asyncio
@pytest.mark.parametrize("key", ["c", "c.yaml", "c.toml"])
async def test_edits_keep_the_digits_of_a_decimal(kv: Client, config, key: str) -> None:
    await store_schemas(kv, key, Settings(), base=None)
    await config("set", key, f'fees={{"eu": {LONG}}}', f"ratio={LONG}", "--wait=0")
    async with HotConfig(kv, key, model=Settings) as settings:
        await settings.update(rate=Decimal(LONG))
        assert settings.current == Settings(rate=Decimal(LONG), fees={"eu": Decimal(LONG)}, ratio=float(LONG))
    assert (await kv.get(key)).text.count(LONG) == 2


@pytest.mark.asyncio
async def test_kvctl_refuses_a_repeated_section_unless_unchecked(config) -> None:
    text = "db: {host: a}\ndb: {user: b}\n"
    assert "merge the two" in await config("publish", "c.yaml", stdin=text, code=1)
    await config("publish", "c.yaml", "--unchecked", stdin=text)
