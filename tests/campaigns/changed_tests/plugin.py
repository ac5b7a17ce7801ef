"""A pytest plugin that runs only the chosen tests. Unlike node ids as arguments, it accepts those that are gone."""

from __future__ import annotations

import json
from pathlib import Path

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--chosen", type=Path, help="a JSON list of node ids, and of files whose tests all run")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    chosen = set(json.loads(config.getoption("chosen").read_text()))
    items[:] = [item for item in items if item.nodeid in chosen or item.nodeid.partition("::")[0] in chosen]
