"""The examples run on a node of the test harness, as an application's own tests do."""

from recipes.testing.plugin import kv, kv_node

__all__ = ["kv", "kv_node"]
