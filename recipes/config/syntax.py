"""Where JSON and YAML are not what people take them for."""

from __future__ import annotations

import re
from datetime import date
from typing import Self

import yaml

_TEXT = re.compile(r'"(?:[^"\\\n]|\\.)*+"?')

_FENCE = re.compile(r"^[ \t]*+(```|~~~)", re.MULTILINE)
_FENCED = "is a Markdown fence: keep only what is between the fences"

_NOT_JSON = (
    (_FENCE, _FENCED),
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


def fence_mistake(text: str) -> str:
    """Return what to say of an unparsable text that was copied with its Markdown fence; "" for any other."""
    return f"the first line {_FENCED}" if _FENCE.match(text.lstrip()) else ""


class Ambiguous(str):
    """An unquoted YAML scalar that YAML 1.1 would convert, losing how it was written.

    Examples are ``no``, ``010``, ``1_000``, ``1.10``, ``22:30`` and timestamps. It stays text until the field's type
    decides (:func:`recipes.config.schema.as_meant`).

    Attributes:
        value: What YAML 1.1 makes of it.
        tag: Its YAML tag.
    """

    value: bool | float | date
    tag: str

    @classmethod
    def of(cls, node: yaml.ScalarNode, value: bool | float | date) -> Self:
        """Return a node's text together with its value."""
        made = cls(node.value)
        made.value, made.tag = value, node.tag
        return made

    @property
    def is_octal(self) -> bool:
        """Whether a leading zero makes it another number in YAML 1.1 than in YAML 1.2, as in ``010``."""
        return re.fullmatch(r"[-+]?0[0-7_]+", self) is not None and self.value != int(self.replace("_", ""))

    @property
    def is_file_mode(self) -> bool:
        """Whether it is written as file modes are, such as ``0644``: octal is then most likely meant."""
        return re.fullmatch(r"0[0-7]{3}", self) is not None

    def untyped(self) -> bool | float | str:
        """Return its value for a field without a type: zero-padded digits, times and dates stay text."""
        if isinstance(self.value, date) or re.search(r":|^[-+]?0[0-9_]+$", self):
            return str(self)
        return self.value


class Loader(yaml.SafeLoader):
    """Reads YAML, and leaves :class:`Ambiguous` scalars to the model."""


class Dumper(yaml.SafeDumper):
    """Writes what :class:`Loader` has read as it stood there."""


def _read_scalar(loader: Loader, node: yaml.ScalarNode) -> object:
    try:
        value = yaml.SafeLoader.yaml_constructors[node.tag](loader, node)
    except (ValueError, KeyError):  # it only looks like one, as 2026-02-30 and 0x_ do
        return node.value
    is_plain = not isinstance(value, date) and node.value.lower() == str(value).lower()
    return value if is_plain else Ambiguous.of(node, value)


for _kind in ("bool", "int", "float", "timestamp"):
    Loader.add_constructor(f"tag:yaml.org,2002:{_kind}", _read_scalar)
Dumper.add_representer(Ambiguous, lambda dumper, scalar: dumper.represent_scalar(scalar.tag, str(scalar)))
