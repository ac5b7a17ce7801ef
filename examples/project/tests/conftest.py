"""Gives the tests a store and a database of their own."""

import os
from tempfile import TemporaryDirectory

import pytest

pytest_plugins = ["recipes.testing.plugin"]


def pytest_configure(config: pytest.Config) -> None:
    """Set the variables that the shop reads at import, before any test imports it."""
    directory = TemporaryDirectory()
    config.add_cleanup(directory.cleanup)
    os.environ["DATABASE_URL"] = f"sqlite:///{directory.name}/test.db"
    os.environ.pop("KVCTL_NAMESPACE", None)
