"""The limits that keep a small document from exhausting the stack, the memory or the time of its readers."""

from __future__ import annotations

import re
from typing import Any

import yaml

DEPTH_MAX = 200
"""The maximum nesting depth of a document. pydantic cannot read JSON that is nested more deeply."""

TOO_DEEP = f"it is nested more than {DEPTH_MAX} levels deep"

# With its aliases expanded, a YAML document may have VALUES_BASE values, plus VALUES_PER_CHARACTER for each character
# of its text. VALUES_MAX caps the total, so that padding a document cannot make it exhaust the memory of a small
# service.
VALUES_BASE = 25_000
VALUES_PER_CHARACTER = 10
VALUES_MAX = 1_000_000

CHARACTERS_PER_VALUE = 100
"""This many characters of a name or a string count as one more value."""

_TOML_NAME = r"""(?:[\w-]++|"(?:[^"\\\n]|\\.)*+"|'[^'\n]*+')"""
_DEEP_TOML_KEY = re.compile(rf"[\n{{,][ \t\[]*+(?:{_TOML_NAME}[ \t]*+\.[ \t]*+){{{DEPTH_MAX}}}")

_GROUPS = frozenset((dict, list))


def check_depth(parsed: object) -> None:
    """Raise ValueError for nesting that a parser accepts, but that would overflow the stack of later code."""
    groups: list[Any] = [[parsed]]
    for _ in range(DEPTH_MAX + 1):
        groups = [
            inner.values() if type(inner) is dict else inner
            for group in groups
            for inner in group
            if type(inner) in _GROUPS
        ]
        if not groups:
            return
    raise ValueError(TOO_DEEP)


def check_toml_keys(text: str) -> None:
    """Raise ValueError for a dotted TOML key with too many parts, because parsing it takes quadratic time."""
    if _DEEP_TOML_KEY.search(f"\n{text}"):
        raise ValueError(TOO_DEEP)


def check_aliases(root: yaml.Node, characters: int) -> None:
    """Raise ValueError if YAML aliases expand to too many values. A few nested aliases can expand to gigabytes."""
    allowed = min(VALUES_BASE + VALUES_PER_CHARACTER * characters, VALUES_MAX)
    if _count_values(root, {}) > allowed:
        raise ValueError(f"its aliases expand to more than {allowed:,} values: repeat less, or split the document")


def _count_values(node: yaml.Node, counts: dict[yaml.Node, int]) -> int:
    """Return the number of values that a node expands to. Each node is visited only once."""
    if node not in counts:
        count = 1
        if isinstance(node, yaml.MappingNode):
            # A name and its value together count as one value, hence the subtraction.
            for name, value in node.value:
                count += _count_values(name, counts) + _count_values(value, counts) - 1
        elif isinstance(node, yaml.SequenceNode):
            for item in node.value:
                count += _count_values(item, counts)
        else:
            count += len(node.value) // CHARACTERS_PER_VALUE
        counts[node] = count
    return counts[node]
