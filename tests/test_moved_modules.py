"""A module's released import path forwards to the current module."""

from __future__ import annotations

from importlib import import_module

import pytest

from kvserver.mvcc import ordered_keys


def test_monkeypatch_via_a_moved_modules_old_import_path_applies_to_the_new_module_and_reverts() -> None:
    original = ordered_keys.LOAD
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(import_module("kvserver.mvcc.ordered"), "LOAD", original + 1)
        assert original + 1 == ordered_keys.LOAD
    assert original == ordered_keys.LOAD
