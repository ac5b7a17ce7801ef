"""A module's released import path forwards to the current module."""

from __future__ import annotations

import pkgutil
from importlib import import_module, resources

import pytest

from kvserver.mvcc import ordered_keys


def test_monkeypatch_via_a_moved_modules_old_import_path_applies_to_the_new_module_and_reverts() -> None:
    original = ordered_keys.LOAD
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(import_module("kvserver.mvcc.ordered"), "LOAD", original + 1)
        assert original + 1 == ordered_keys.LOAD
    assert original == ordered_keys.LOAD


def test_files_of_a_moved_package_are_found_under_its_old_name() -> None:
    name = "templates/base.html"
    content = (resources.files("recipes._tools.console") / name).read_bytes()
    assert (resources.files("recipes.console") / name).read_bytes() == content
    assert pkgutil.get_data("recipes.console", name) == content
