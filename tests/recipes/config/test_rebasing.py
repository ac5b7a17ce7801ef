"""Carrying a change of the environment over to settings that were made before it."""

from __future__ import annotations

from recipes.config.model.rebasing import rebased


def test_setting_that_was_unset_gets_the_value_that_the_environment_has_now() -> None:
    assert rebased({"token": None}, {"token": None}, {"token": "new"}) == {"token": "new"}


def test_chosen_value_is_kept_when_the_environment_begins_to_supply_one() -> None:
    assert rebased({"token": "chosen"}, {"token": None}, {"token": "new"}) == {"token": "chosen"}
