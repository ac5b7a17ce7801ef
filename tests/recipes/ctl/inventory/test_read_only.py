"""``inventory`` only reads, so that a viewer's role is enough. Writes belong in ``operations``."""

import ast
from pathlib import Path

import pytest

import recipes.ctl.inventory

pytestmark = [pytest.mark.slow, pytest.mark.one_server_suffices]

WRITE_OPERATIONS = {"Put", "Delete", "PutRequest", "DeleteRangeRequest", "Session", "SharedLease", "commit_once"}
CLIENT_WRITES = {"put", "delete", "delete_range", "grant_lease", "revoke_lease", "compact", "session"}
RECIPE_WRITES = {"publish", "publish_many", "put_many", "trim", "seek", "revive", "retry_dead_letters", "acquire"}


def writes_in(source: str) -> list[str]:
    """Return the uses of what can change the store. Without types, a client is recognised by its name."""
    found = []
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.alias(name=name) | ast.Attribute(attr=name) if name in WRITE_OPERATIONS:
                found.append(name)
            case ast.Call(func=ast.Attribute(value=receiver, attr=method)):
                is_client = ast.unparse(receiver).endswith(("client", "kv"))
                if method in RECIPE_WRITES or (is_client and method in CLIENT_WRITES):
                    found.append(ast.unparse(node))
    return found


def test_inventory_contains_no_write():
    sources = {path.name: path.read_text("utf-8") for path in Path(recipes.ctl.inventory.__file__).parent.rglob("*.py")}
    assert "queues.py" in sources
    assert {name: found for name, source in sources.items() if (found := writes_in(source))} == {}


@pytest.mark.parametrize(
    "source",
    ["from recipes.client.txn import Put", "self._client.delete(key)", "topic.trim(keep=0)", "txn.Delete(key)"],
)
def test_write_is_detected(source):
    assert writes_in(source)
