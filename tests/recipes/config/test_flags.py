"""Feature flags: bucketing, salts and validation."""

from __future__ import annotations

import pickle
from dataclasses import dataclass, field
from enum import Enum, IntEnum, StrEnum
from typing import Any
from uuid import UUID

import pydantic
import pytest

from recipes import Client, ConfigInvalidError, Flag, HotConfig
from recipes.config.documents.document import DocumentFormat
from recipes.config.model.binding import Binding, raw_of
from recipes.config.writing.model_editor import ModelEditor

TENTH = Flag(enabled=True, percent=10)


class Group(pydantic.BaseModel, frozen=True):
    a: Flag = TENTH


class Model(pydantic.BaseModel):
    a: Flag = TENTH
    b: Flag = TENTH
    group: Group = Group()
    named: dict[str, Flag] = {"x": TENTH}


@dataclass(frozen=True, slots=True)
class Data:
    a: Flag = TENTH
    b: Flag = TENTH
    group: Group = field(default_factory=Group)
    named: dict[str, Flag] = field(default_factory=lambda: {"x": TENTH})


def users(flag: Flag, count: int = 300) -> set[int]:
    return set(filter(flag.enabled_for, range(count)))


def test_feature_flag_percentage_rollout_always_selects_the_same_users() -> None:
    assert users(Flag(True, 10, salt="a"), 60) == {7, 14, 17, 18, 34, 36}
    assert [Flag(True, percent, salt="a").enabled_for("zoë") for percent in (55.3, 55.31)] == [False, True]


def test_feature_flags_with_different_salts_select_users_independently() -> None:
    settings = Binding("c", Model, "json").read({b"": b"{}"})
    a, b = users(settings.a, 100_000), users(settings.b, 100_000)
    assert len(a) == 10_079
    assert 9_000 <= len(b) <= 11_000
    assert 900 <= len(a & b) <= 1_100


def test_raising_a_flag_percentage_only_adds_users() -> None:
    selected = [users(Flag(True, percent, salt="a")) for percent in (0, 5, 10.5, 50, 100)]
    assert selected[0] == set()
    assert selected[0] < selected[1] < selected[2] < selected[3] < selected[4] == set(range(300))


def test_disabled_feature_flag_ignores_its_allow_list_and_deny_list_overrides_allow_list() -> None:
    flag = Flag(True, 0, allow=[1, "2", UUID(int=3)], deny=["2"])
    assert [flag.enabled_for(one) for one in ("1", 2, UUID(int=3), 4, None)] == [True, False, True, False, False]
    assert not Flag(False, 100, allow=[1]).enabled_for(1)
    assert [bool(one) for one in (Flag(), TENTH, Flag(True, deny=[1]), Flag(True))] == [False, False, False, True]
    with pytest.raises(TypeError, match="not object"):
        flag.enabled_for(object())  # type: ignore[arg-type]


@pytest.mark.parametrize("model", [Model, Data])
@pytest.mark.parametrize("format", ["json", "yaml", "toml", None])
def test_feature_flag_hash_salt_defaults_to_the_flags_path_in_the_config(
    model: type[Model], format: DocumentFormat | None
) -> None:
    binding = Binding("c", model, format)
    stored = binding.read(raw_of(ModelEditor(binding).write(model()), format))
    default = HotConfig(Client("127.0.0.1:2379"), "c", model=model, default=model())._loader.default
    for settings in (stored, default, pickle.loads(pickle.dumps(stored))):
        assert settings == model()
        assert settings is not None
        flags = {"a": settings.a, "b": settings.b, "group.a": settings.group.a, "named.x": settings.named["x"]}
        for path, flag in flags.items():
            assert users(flag) == users(Flag(True, 10, salt=path))


def test_feature_flag_hash_salt_defaults_to_the_field_name_outside_a_config() -> None:
    class Own(pydantic.BaseModel):
        a: Flag = Flag(True, 10)
        b: Flag
        renamed: Flag = Flag(True, 10, salt="a")

    own = Own(b=TENTH)
    assert users(own.a) == users(own.renamed) == users(Flag(True, 10, salt="a"))
    assert users(own.b) == users(Flag(True, 10, salt="b"))
    assert Own.model_validate_json(own.model_dump_json()) == own


@pytest.mark.parametrize("fields", ['{"percent": 101}', '{"percent": NaN}', '{"allow": "ada"}', "true"])
def test_invalid_feature_flag_in_a_config_is_rejected_with_its_field_path(fields: str) -> None:
    with pytest.raises(ConfigInvalidError, match=r"group\.a"):
        Binding("c", Model, "json").read({b"": f'{{"group": {{"a": {fields}}}}}'.encode()})


Region = Enum("Region", {"EUROPE": "eu"}, type=str)


@pytest.mark.parametrize(
    "member",
    [
        Region.EUROPE,
        StrEnum("Zone", {"A": "a"}).A,
        Enum("Tier", {"GOLD": 7}, type=int).GOLD,
        IntEnum("Plan", "PRO").PRO,
    ],
)
@pytest.mark.parametrize("spell", [lambda member: member, lambda member: member.value, str])
def test_lists_match_an_enum_member(member: Any, spell: Any) -> None:
    assert Flag(True, 0, allow=[spell(member)]).enabled_for(member)
    assert not Flag(True, deny=[spell(member)]).enabled_for(member)
    assert not Flag(True, allow=[member, str(member)], deny=[spell(member)]).enabled_for(member)


def test_percentage_still_hashes_the_string_form_of_an_enum_member() -> None:
    flags = [Flag(True, 50, deny=["other"], salt=str(salt)) for salt in range(30)]
    outcomes = [flag.enabled_for(Region.EUROPE) for flag in flags]
    assert outcomes == [flag.enabled_for("Region.EUROPE") for flag in flags]
    assert outcomes != [flag.enabled_for("eu") for flag in flags]
