"""Each key root is spelled once, in the ``keys.py`` of its recipe."""

import ast
import re
from pathlib import Path

import pytest

import recipes

pytestmark = pytest.mark.slow

PACKAGE = Path(recipes.__file__).parent
ROOT = re.compile(
    r"(?<![\w/-])(services|queues|work|topics|fires|once|partitions|groups|limits)(\.[a-z.]+)?/"
    r"|@(history|schema|staged|refused)"
)
ALLOWED = {
    # This prefix is part of the public record format, and discovery/keys.py imports it from there.
    ("formats.py", "services/"),
    # This is a segment under the barrier's own name, and not the root prefix of groups.
    ("primitives/double_barrier.py", "groups/"),
}


def test_recipe_key_prefix_literals_appear_only_in_key_layout_modules() -> None:
    found = set()
    for path in PACKAGE.rglob("*.py"):
        name = path.relative_to(PACKAGE).as_posix()
        if path.name == "keys.py" and not name.startswith("ctl/console/"):
            continue
        # This module is in a layer below the recipes, so it cannot import their keys. Its own test checks its copies of
        # the prefixes against all grants.
        if name == "client/transport/permission_errors.py":
            continue
        for node in ast.walk(ast.parse(path.read_bytes())):
            if isinstance(node, ast.Constant) and isinstance(node.value, str | bytes):
                text = node.value if isinstance(node.value, str) else node.value.decode("latin-1")
                # Strings with spaces are prose, which may mention a root prefix.
                if " " not in text and ROOT.search(text):
                    found.add((name, text))
    assert found == ALLOWED
