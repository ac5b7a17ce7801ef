"""When a change of the secret files counts, and how validation gets the accepted contents. Without a server."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from pydantic_settings import BaseSettings

from recipes.config.model.binding import Binding
from recipes.config.reading.loader import Loader
from recipes.config.reading.rotation import Rotation
from recipes.config.secrets.secret_files import FileField, Reading


@pytest.fixture
def model(tmp_path: Path) -> Any:
    class Settings(BaseSettings, secrets_dir=tmp_path, env_prefix="shop_"):
        token: str = ""
        limits: dict[str, int] = {}

    (tmp_path / "shop_token").write_text("first")
    return Settings


def loader_of(model: Any) -> Loader[Any]:
    return Loader(Binding("c", model, "json"), [], None)


def polls(rotation: Rotation[Any]) -> list[bool]:
    return [rotation.poll() for _ in range(3)]


def test_change_is_reported_once_when_a_second_poll_has_seen_it(model: Any, tmp_path: Path) -> None:
    rotation = Rotation(loader_of(model))
    assert polls(rotation) == [False, False, False]
    (tmp_path / "shop_token").write_text("second")
    assert polls(rotation) == [False, True, False]


def test_file_that_is_rewritten_with_the_same_content_is_no_change(model: Any, tmp_path: Path) -> None:
    rotation = Rotation(loader_of(model))
    (tmp_path / "shop_token").write_text("first\n")
    assert polls(rotation) == [False, False, False]


def test_new_file_that_cannot_be_parsed_is_reported_by_its_field(model: Any, tmp_path: Path) -> None:
    loader = loader_of(model)
    rotation = Rotation(loader)
    in_use = loader.load([{b"": b"{}"}])
    (tmp_path / "shop_limits").write_text("{")
    assert polls(rotation) == [False, True, False]
    assert rotation.apply(in_use, in_use.raws) is in_use
    assert rotation.rejection == "the file of limits cannot be read or parsed"


def test_stored_entries_are_merged_into_those_that_a_missing_file_had(model: Any, tmp_path: Path) -> None:
    (tmp_path / "shop_limits").write_text('{"free": 1, "pro": 2}')
    loader = loader_of(model)
    Rotation(loader)
    in_use = loader.load([{b"": b"{}"}])
    loader.binding.files.locate(in_use.model, in_use.plain)
    (tmp_path / "shop_limits").unlink()
    assert loader.load([{b"": b'{"limits": {"pro": 9}}'}]).model.limits == {"free": 1, "pro": 9}


@pytest.mark.parametrize(
    ("is_same_class", "broken", "is_readable"),
    [(True, "TOKEN", False), (True, "", False), (True, "limits", True), (False, "token", True), (False, "", True)],
)
def test_field_is_unreadable_only_through_its_own_file_or_its_own_class(
    model: Any, is_same_class: bool, broken: str, is_readable: bool
) -> None:
    reading = Reading(None, {}, frozenset({FileField(model if is_same_class else BaseSettings, broken)}))
    assert reading.is_readable(FileField(model, "token")) is is_readable
