"""A flag that an update has written does what the operator meant when its base changes later."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
from pydantic import BaseModel

from recipes import Flag
from tests.recipes.config.writer import Writer

pytestmark = pytest.mark.slow

OFF = {"enabled": False}
ROLLOUT = {"enabled": True, "percent": 5}


class Features(BaseModel):
    cart: Flag = Flag()
    search: Flag = Flag()


class Shop(BaseModel):
    cart: Flag = Flag()
    flags: dict[str, Flag] = {}
    features: Features = Features()


containers = pytest.mark.parametrize(("field", "container"), [("flags", dict), ("features", Features)])


def read(stored: Any, base: Any) -> Any:
    return Writer(stored, Shop, base=base).current


@pytest.mark.parametrize("stored", [{}, {"cart": {"enabled": True}}, {"cart": {"percent": 50}}])
@pytest.mark.parametrize("changes", [{"cart": Flag(enabled=False)}, {"cart.enabled": False}], ids=["object", "field"])
def test_named_flag_stays_off_when_its_base_enables_it(stored: Any, changes: dict[str, Any]) -> None:
    written = Writer(stored, Shop, base={"cart": OFF}).update(changes)
    assert not read(written, {"cart": ROLLOUT}).cart.enabled


@containers
@pytest.mark.parametrize("stored", [{"enabled": True}, {"percent": 50}])
def test_changed_flag_in_a_container_stays_off(field: str, container: Any, stored: Any) -> None:
    writer = Writer({field: {"cart": stored}}, Shop, base={field: {"cart": OFF}})
    written = writer.update({field: container(cart=Flag(enabled=False))})
    assert written[field]["cart"]["enabled"] is False


@containers
@pytest.mark.parametrize("stored", [{}, {"cart": {"salt": ""}}])
@pytest.mark.parametrize("off", [False, "false", 0], ids=repr)
def test_unchanged_flag_in_a_container_follows_its_base(field: str, container: Any, stored: Any, off: object) -> None:
    writer = Writer({field: stored}, Shop, base={field: {"cart": {"enabled": off}, "search": OFF}})
    written = writer.update({field: container(cart=Flag(enabled=False), search=Flag(enabled=True))})
    flags = dict(getattr(read(written, {field: {"cart": ROLLOUT}}), field))
    assert flags == {"cart": Flag(enabled=True, percent=5), "search": Flag(enabled=True)}


def test_mapping_with_only_an_unchanged_flag_does_not_widen_a_later_rollout() -> None:
    writer = Writer({}, Shop, base={"flags": {"cart": OFF, "search": OFF}})
    written = writer.update({"flags": {"cart": Flag(enabled=False)}})
    assert read(written, {"flags": {"cart": ROLLOUT}}).flags["cart"].percent == 5


def test_flag_that_was_off_by_default_stays_off_once_it_is_written() -> None:
    writer = Writer({"flags": {"cart": {"percent": 50}}}, Shop, base={})
    written = writer.update({"flags": {"cart": Flag(enabled=False, percent=50)}})
    assert not read(written, {"flags": {"cart": ROLLOUT}}).flags["cart"].enabled


def test_base_can_turn_off_a_widened_flag() -> None:
    writer = Writer({}, Shop, base={"cart": ROLLOUT})
    written = writer.update({"cart": replace(writer.current.cart, percent=50)})
    assert read(written, {"cart": ROLLOUT | OFF}).cart == Flag(enabled=False, percent=50)
