"""The examples run on a node of the test harness, as an application's own tests do."""

from collections.abc import Iterator

import pytest

from recipes.testing import EmbeddedNode
from recipes.testing.plugin import kv

__all__ = ["kv"]


@pytest.fixture
def kv_node() -> Iterator[EmbeddedNode]:
    """Replaces the plugin's shared node. Most examples use no namespace, and several have a service named shop."""
    with EmbeddedNode() as node:
        yield node
