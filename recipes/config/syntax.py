"""Where JSON and YAML are not what people take them for."""

from __future__ import annotations

import re
from typing import Self

import yaml

_TEXT = re.compile(r'"(?:[^"\\\n]|\\.)*+"?')

_NOT_JSON = (
    (re.compile(r"^[ \t]*+(```|~~~)", re.MULTILINE), "is a Markdown fence: keep only what is between the fences"),
    (re.compile(r"^[^'\n]*?(?<!:)(//|/\*|#)", re.MULTILINE), "has a comment, which JSON does not allow: remove it"),
    (re.compile(r",\s*+[\]}]"), "has a trailing comma, which JSON does not allow: remove it"),
    (re.compile(r"'[^'\n]*+'"), 'has single quotation marks: JSON takes only "'),
)


def json_mistake(text: str) -> str:
    """Return the common mistake in a text that is no JSON, with its line; "" if it has none of them.

    >>> json_mistake('{"url": "http://db",\\n}')
    'line 1 has a trailing comma, which JSON does not allow: remove it'
    """
    bare = _TEXT.sub('""', text)
    for pattern, mistake in _NOT_JSON:
        if found := pattern.search(bare):
            line = bare.count("\n", 0, found.start()) + 1
            return f"line {line} {mistake}"
    return ""


class Sexagesimal(str):
    """Digits with colons and without quotes, such as ``22:30``: mostly a time of day, but a number to YAML 1.1.

    Attributes:
        number: The digits read in base 60.
    """

    number: float

    @classmethod
    def of(cls, text: str, number: float) -> Self:
        """Return the text together with its number."""
        made = cls(text)
        made.number = number
        return made


class Loader(yaml.SafeLoader):
    """Reads YAML, and leaves it to the model whether ``22:30`` is a number."""


class Dumper(yaml.SafeDumper):
    """Writes what :class:`Loader` has read as it stood there."""


def _read_number(loader: Loader, node: yaml.ScalarNode) -> float | str:
    number: float = yaml.SafeLoader.yaml_constructors[node.tag](loader, node)
    return Sexagesimal.of(node.value, number) if ":" in node.value else number


def _write_number(dumper: Dumper, value: Sexagesimal) -> yaml.ScalarNode:
    return dumper.represent_scalar(f"tag:yaml.org,2002:{type(value.number).__name__}", str(value))


Loader.add_constructor("tag:yaml.org,2002:int", _read_number)
Loader.add_constructor("tag:yaml.org,2002:float", _read_number)
Dumper.add_representer(Sexagesimal, _write_number)
