"""Replaces the library's backoff in an async test."""

from __future__ import annotations

import threading
from collections.abc import Callable
from types import ModuleType
from typing import Any

import pytest

from recipes.client import retry


def patch_backoff(patch: pytest.MonkeyPatch, replacement: Callable[..., float], module: ModuleType = retry) -> None:
    """Replace a module's ``backoff_seconds`` for the calling thread.

    A blocking client of an earlier test may still be retrying on the background loop, and must not be counted.
    """
    original = module.backoff_seconds
    thread = threading.get_ident()

    def backoff_seconds(*args: Any, **options: Any) -> float:
        function = replacement if threading.get_ident() == thread else original
        return function(*args, **options)

    patch.setattr(module, "backoff_seconds", backoff_seconds)
