"""Marks for tests that cannot run on every system."""

from __future__ import annotations

import os
import sys

import pytest

WINDOWS = sys.platform == "win32"
LINUX = sys.platform == "linux" and not os.environ.get("TESTS_MACOS")


def not_on_windows(reason: str) -> pytest.MarkDecorator:
    """Return a mark that skips a test there; the reason continues "Windows ..."."""
    return pytest.mark.skipif(WINDOWS, reason=f"Windows {reason}")


def needs_linux(feature: str) -> pytest.MarkDecorator:
    """Return a mark that skips a test on other systems, which lack the feature."""
    return pytest.mark.skipif(not LINUX, reason=f"needs Linux for {feature}")


needs_fork = not_on_windows("has no fork")
needs_signals = not_on_windows("has no signals between processes")
needs_file_modes = not_on_windows("has no file modes")
