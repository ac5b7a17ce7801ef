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
    ("formats.py", "services/"),  # part of the public record format; discovery/keys.py imports it
    ("primitives/double_barrier.py", "groups/"),  # a segment under the barrier's name, not the root
}


def test_recipe_key_prefix_literals_appear_only_in_key_layout_modules() -> None:
    found = set()
    for path in PACKAGE.rglob("*.py"):
        name = path.relative_to(PACKAGE).as_posix()
        if path.name == "keys.py" and not name.startswith("ctl/console/"):
            continue
        if (
            name == "client/transport/permission_advice.py"
        ):  # below the recipes; its own test compares it with all grants
            continue
        for node in ast.walk(ast.parse(path.read_bytes())):
            if isinstance(node, ast.Constant) and isinstance(node.value, str | bytes):
                text = node.value if isinstance(node.value, str) else node.value.decode("latin-1")
                if " " not in text and ROOT.search(text):  # prose may mention a root
                    found.add((name, text))
    assert found == ALLOWED
