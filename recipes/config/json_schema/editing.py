"""Field-level edits and comparisons of plain data. No I/O."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import TypeVar, cast

from recipes.client.types import Json
from recipes.config.documents.document import DocumentFormat, Path, has_field, value_at, walk
from recipes.config.documents.model_tree import declared_fields
from recipes.config.json_schema.field_type import FieldType, as_object, no_such_field
from recipes.config.json_schema.schema import (
    NON_NULL_DEFAULT_MARK,
    Schema,
    examine,
    field_paths,
    properties_at,
    rules_at,
    unknown_fields,
)

T = TypeVar("T")

UNDECIDED = "a validator of the application sees it first, so the processes decide"


def assignments(changes: Mapping[str, T], schema: Schema, stored: Json = None) -> dict[Path, T]:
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
    paths = ((path_of(name, stored, schema, value), value) for name, value in changes.items())
    return dict(pair for path, value in paths for pair in expand(path, value))


def assign(plain: Json, changes: Mapping[Path, Json], default: Callable[[Path], Json] = lambda path: None) -> Json:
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
        name = path[depth]
        place = ".".join(path[:depth]) or "the document"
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


def misspelled(plain: Json, changed: Iterable[Path], schema: Schema) -> list[str]:
    """Return an error for each changed field that the schema does not have."""
    return [
        f"{'.'.join(path)}: {no_such_field(meant)}"
        for path, meant in unknown_fields(plain, schema).items()
        if any(path[: len(named)] == named[: len(path)] for named in changed)
    ]


def describe_doubts(plain: Json, named: Collection[Path], schema: Schema, *, is_yaml: bool) -> list[str]:
    """Return notes on the effects of an edit that are uncertain because a validator sees the edited fields first."""
    names = [".".join(path) for path in named]
    advice = examine(plain, schema, is_yaml=is_yaml).advice
    doubts = [f"{one} ({UNDECIDED})" for one in advice if is_about(one, names)]
    for path, group, kind in FieldType.of(schema).groups_in(plain):
        if kind.is_raw and any(one[:-1] == path for one in named):
            others = [".".join((*path, name)) for name in group if kind.is_extra(name) and (*path, name) not in named]
            if others:
                doubts.append(f"the application's validator may let {', '.join(others)} override this change")
    return doubts


def is_about(errors: str, names: Iterable[str]) -> bool:
    """Return whether validation errors concern one of these dotted fields, or something inside it.

    >>> is_about("size: too low; db.port: too high", ["db"]), is_about("db.port: too high", ["db.host"])
    (True, False)
    """
    return any(re.search(rf"(^|; ){re.escape(name)}[.:]", errors) for name in names)


def is_dropped(value: Json, format: DocumentFormat | None) -> bool:
    """Return whether a format cannot store a value, so that the field's default applies. None is a tree of keys."""
    return value in (None, [], {}) if format is None else format == "toml" and value is None


def lost_nulls(changes: Mapping[Path, Json], schema: Schema, format: DocumentFormat | None) -> list[str]:
    """Return an error for each null that the format cannot store, if the field's default is known to differ."""
    dropped = [path for path, value in changes.items() if is_dropped(value, format)]
    fields = field_paths(schema) if dropped else {}
    return [
        f"{'.'.join(path)}: this format cannot store null, so the default would apply; use a JSON or YAML document"
        for path in dropped
        if fields.get(path, {}).get(NON_NULL_DEFAULT_MARK)
    ]


def for_tree(value: Json, rules: list[Schema]) -> Json:
    """Return a value that keeps its meaning in a tree of keys, where every value is text.

    >>> for_tree(1.5, [{"format": "duration"}]), for_tree(1.5, [{"type": "number"}])
    ('PT1.500000S', 1.5)
    """
    is_duration = {one.get("format") for one in rules if one.get("type") != "null"} == {"duration"}
    if not is_duration or isinstance(value, bool) or not isinstance(value, int | float):
        return value
    seconds = abs(value) if isinstance(value, int) else f"{abs(value):f}"
    return f"{'-' if value < 0 else ''}PT{seconds}S"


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
    is_seconds = any(one.get("format") == "duration" for one in rules) and re.fullmatch(r"-?\d+(\.\d+)?", text)
    is_null = text == "null" and "null" in kinds
    if is_string and not is_seconds and not is_null:
        return text
    # In a list of strings, such as versions or IDs, 1.10 must not become 1.1.
    members = [one.get("items", one.get("additionalProperties")) for one in rules if one.get("type") != "null"]
    holds_text = bool(members) and all(as_object(one).get("type") == "string" for one in members)
    try:
        parsed = cast(Json, json.loads(text, parse_constant=str, parse_float=str if holds_text else float))
    except ValueError:
        return text
    # Return the original text instead of a float if the field accepts strings and the conversion would change the
    # digits. That matters for a Decimal or an ID.
    takes_text = any(one.get("type") == "string" and not {"enum", "const", "format"} & one.keys() for one in rules)
    return text if takes_text and isinstance(parsed, float) and json.dumps(parsed) != text else parsed


def describe_changes(old: Json, new: Json, schema: Schema, inherited: Json = None) -> list[str]:
    """Return one line per field that differs. Pass documents whose secrets are redacted.

    Args:
        old: The document before the change.
        new: The document after it.
        schema: Tells fields, which have defaults, from the entries of mappings, which have none.
        inherited: What the bases supply.

    >>> describe_changes({"size": 4, "caps": {"a": 1}}, {"caps": {}, "debug": True}, {"properties": {"size": {}}})
    ['removed caps.a: was 1', 'set debug: true', 'reset size to its default: was 4']
    """

    def compare(before: Json, after: Json, path: Path) -> Iterator[str]:
        if not (isinstance(before, dict) and isinstance(after, dict)):
            if _shown(before) != _shown(after):
                yield f"changed {'.'.join(path) or 'the document'}: {_shown(before)} -> {_shown(after)}"
            return
        for name, value in after.items():
            if name in before:
                yield from compare(before[name], value, (*path, name))
            else:
                yield from added(value, (*path, name))
        yield from (removed(value, (*path, name)) for name, value in before.items() if name not in after)

    def added(value: Json, path: Path) -> Iterator[str]:
        # A new mapping replaces all of its default's entries, so it is shown as a whole.
        if isinstance(value, dict) and value and properties_at(schema, path):
            yield from compare({}, value, path)
        else:
            yield f"set {'.'.join(path)}: {_shown(value)}"

    def removed(value: Json, path: Path) -> str:
        name = ".".join(path)
        if has_field(inherited, path):
            return f"reset {name} to its base's value: was {_shown(value)}"
        if any(path[-1] in fields for fields in properties_at(schema, path[:-1])):
            return f"reset {name} to its default: was {_shown(value)}"
        return f"removed {name}: was {_shown(value)}"

    return list(compare(old, new, ()))


def _shown(value: Json) -> str:
    return json.dumps(value, ensure_ascii=False, sort_keys=True)


def is_same_data(one: Json, other: Json) -> bool:
    """Return whether two documents have the same fields and values, whatever their order and formatting.

    >>> is_same_data({"a": 1, "b": 2}, {"b": 2, "a": 1}), is_same_data({"a": 1}, {"a": True})
    (True, False)
    """

    def values(plain: Json) -> dict[Path, object]:
        # The type is compared too, because it distinguishes YAML's unquoted no from the string "no".
        return {
            path: (type(value), None if isinstance(value, dict | list) else repr(value)) for path, value in walk(plain)
        }

    return values(one) == values(other)


def path_of(name: str, plain: Json, schema: Schema, value: object = None) -> Path:
    """Return the path that a dotted name means. The stored keys decide first, and then the schema and the value.

    This function resolves a dotted field name to a path, although the keys of a dictionary may contain dots themselves.

    Raises:
        ValueError: The name could mean a new key with dots or a new group.

    >>> path_of("limits.example.com", {"limits": {"example.com": 5}}, {}), path_of("db.port", None, {})
    (('limits', 'example.com'), ('db', 'port'))
    """
    rest = tuple(name.split("."))
    path: Path = ()
    while rest:
        length = _key_length(path, rest, plain, schema, value) if len(rest) > 1 else 1
        path += (".".join(rest[:length]),)
        rest = rest[length:]
    return path


def path_in_use(name: str, plain: Json, schema: Schema) -> Path:
    """Like :func:`path_of`, but with the names under which the value is stored, such as an alias or another case."""
    return FieldType.of(schema).stored_path(plain, path_of(name, plain, schema))


def _key_length(parent: Path, rest: Path, plain: Json, schema: Schema, value: object) -> int:
    """Return how many of the remaining segments form the next key."""
    group = value_at(plain, parent)
    if has_field(group, rest):
        return 1
    stored = group if isinstance(group, dict) else {}
    keys = {length: ".".join(rest[:length]) for length in range(1, len(rest) + 1)}
    for length, key in reversed(keys.items()):
        can_hold_remainder = length == len(rest) or isinstance(stored.get(key), dict | list)
        if key in stored and can_hold_remainder:
            return length
    may_be_model = value is None or isinstance(value, Mapping) or bool(declared_fields(value))
    for length, key in keys.items():
        path = (*parent, key, *rest[length:])
        owner = FieldType.of(schema).at(path[:-1])
        kind = owner.at(path[-1:])
        # A single value cannot be a whole entry of a mapping of models, so its name ends in a misspelled field.
        is_model = not kind.is_raw and all("properties" in one or one.get("type") == "null" for one in kind.rules)
        if rules_at(schema, path) and (may_be_model or not is_model or owner.declares(path[-1])):
            return length
    example = next((key for key in stored if "." in key), None)
    has_groups = any(isinstance(value, dict) for value in stored.values())
    uses_dotted_keys = example is not None and not has_groups
    if len(rest) > 1 and uses_dotted_keys and not rules_at(schema, (*parent, rest[0])):
        raise ValueError(
            f"the dots in {keys[len(rest)]!r} could be part of a new key, like {example!r}, or separate nested fields: "
            f"set {'.'.join(parent) or 'the document'} as a whole"
        )
    return 1
