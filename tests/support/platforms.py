"""Marks for tests that cannot run on Windows."""

from __future__ import annotations

import sys

import pytest

WINDOWS = sys.platform == "win32"


def not_on_windows(reason: str) -> pytest.MarkDecorator:
    """Return a mark that skips a test there; the reason continues "Windows ..."."""
    return pytest.mark.skipif(WINDOWS, reason=f"Windows {reason}")


needs_fork = not_on_windows("has no fork")
needs_signals = not_on_windows("has no signals between processes")
needs_file_modes = not_on_windows("has no file modes")
