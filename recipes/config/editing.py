"""Field-level edits and comparisons of plain data. No I/O."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import TypeVar, cast

from recipes.client.types import Json
from recipes.config.document import Path, redact
from recipes.config.schema import Schema, rules_at, unknown_fields

T = TypeVar("T")


def assignments(changes: Mapping[str, T], schema: Schema) -> dict[Path, T]:
    """Return changes by path. A mapping for a nested model names some of its fields; other values replace the field.

    >>> assignments({"db": {"port": 1}, "a.b": {"c": 2}}, {"properties": {"db": {"properties": {"port": {}}}}})
    {('db', 'port'): 1, ('a', 'b'): {'c': 2}}
    """

    def expand(path: Path, value: T) -> Iterator[tuple[Path, T]]:
        if "" in path:
            raise ValueError(f"{'.'.join(path)!r} is not a field name: expected a name such as db.pool_size")
        if isinstance(value, Mapping) and sum("properties" in rules for rules in rules_at(schema, path)) == 1:
            for name, inner in value.items():
                yield from expand((*path, str(name)), inner)
        else:
            yield path, value

    if not changes:
        raise ValueError("name at least one field to change")
    return dict(pair for name, value in changes.items() for pair in expand(tuple(name.split(".")), value))


def assign(plain: Json, changes: Mapping[Path, Json], default: Callable[[Path], Json]) -> Json:
    """Return a copy with some fields set.

    Args:
        plain: The data.
        changes: The new values.
        default: Returns the current value of a group that is not stored, so that its other fields stay as they are.

    Raises:
        ValueError: A path leads through a scalar or a missing list item.

    >>> assign({"size": 1}, {("db", "port"): 2}, lambda path: {"host": "h", "port": 1})
    {'size': 1, 'db': {'host': 'h', 'port': 2}}
    """

    def put(node: Json, path: Path, depth: int) -> Json:
        if depth == len(path):
            return changes[path]
        name, place = path[depth], ".".join(path[:depth]) or "the document"
        if node is None:
            node = default(path[:depth]) or {}
        if isinstance(node, dict):
            return {**node, name: put(node.get(name), path, depth + 1)}
        if not isinstance(node, list):
            raise ValueError(f"{place} is not a group of fields, so it has no {name!r}")
        if name not in map(str, range(len(node))):
            raise ValueError(f"{place} is a list of {len(node)}, so it has no item {name!r}")
        return [put(item, path, depth + 1) if str(index) == name else item for index, item in enumerate(node)]

    for path in changes:
        plain = put(plain, path, 0)
    return plain


def field_at(plain: Json, path: Path) -> Json:
    """Return a field's value.

    Raises:
        KeyError: There is no such field.
    """
    for name in path:
        if isinstance(plain, list):
            plain = {str(index): item for index, item in enumerate(plain)}
        plain = (plain if isinstance(plain, dict) else {})[name]
    return plain


def misspelled(plain: Json, changed: Iterable[Path], schema: Schema) -> list[str]:
    """Return an error for each changed field that the schema does not have."""
    return [
        f"{'.'.join(path)}: there is no such field" + (f"; did you mean {meant!r}?" if meant else "")
        for path, meant in unknown_fields(plain, schema).items()
        if any(path[: len(named)] == named[: len(path)] for named in changed)
    ]


def parse_value(text: str, rules: list[Schema], stored: Json) -> Json:
    """Parse a command-line value: as written for a string field, otherwise as JSON if possible.

    Args:
        text: The value.
        rules: The field's schemas. If they give no type, the stored value's type decides.
        stored: The stored value, or None.

    >>> parse_value("1.10", [{"type": "string"}], None), parse_value("1.10", [], 1), parse_value("eu", [], None)
    ('1.10', 1.1, 'eu')
    """
    kinds = {str(one["type"]) for one in rules if "type" in one}
    is_string = kinds - {"null"} == {"string"} if kinds else type(stored) is str
    if is_string and not (text == "null" and "null" in kinds):
        return text
    try:
        return cast(Json, json.loads(text, parse_constant=str))
    except ValueError:
        return text


def describe_changes(old: Json, new: Json, secrets: Iterable[Path] = ()) -> list[str]:
    """Return one line per field that differs, with secrets redacted.

    >>> describe_changes({"size": 4, "db": {"host": "h"}}, {"size": 8, "debug": True}, [])
    ['changed size: 4 -> 8', 'set debug: true', 'reset db.host to its default: was "h"']
    """
    before, after = dict(_leaves(redact(old, secrets), "")), dict(_leaves(redact(new, secrets, old), ""))
    lines = [
        f"changed {name}: {before[name]} -> {value}" if name in before else f"set {name}: {value}"
        for name, value in after.items()
        if before.get(name) != value
    ]
    return lines + [f"reset {name} to its default: was {value}" for name, value in before.items() if name not in after]


def _leaves(plain: Json, name: str) -> Iterator[tuple[str, str]]:
    if isinstance(plain, dict):
        for inner, value in plain.items():
            yield from _leaves(value, f"{name}.{inner}" if name else inner)
    else:
        yield name or "the document", json.dumps(plain, ensure_ascii=False, sort_keys=True)
