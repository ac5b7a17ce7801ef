"""A module's released import path forwards to the current module."""

from __future__ import annotations

from importlib import import_module

import pytest

from kvserver.mvcc import ordered_keys


def test_monkeypatch_through_an_old_import_path_is_undone() -> None:
    original = ordered_keys.LOAD
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(import_module("kvserver.mvcc.ordered"), "LOAD", original + 1)
        assert original + 1 == ordered_keys.LOAD
    assert original == ordered_keys.LOAD
