"""Checking a document against the JSON schema of a program's model, without the program.

The schema is what pydantic writes for the model. The check is as lenient as pydantic: ``"8"`` will do for a number. It
never refuses what it does not understand, since the program has the last word; what it refuses, the program would
refuse too.

Also here: fields that the model does not have, which are mostly typing errors, since the program passes them over.
"""

from __future__ import annotations

import difflib
import json
import math
import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from datetime import date
from typing import cast

from recipes.client.types import Json
from recipes.config.syntax import Ambiguous

Schema = Mapping[str, Json]

DEPTH_MAX = 50
"""How deep a document may be; deeper parts are not checked."""

_WORDS = frozenset(("true", "false", "yes", "no", "on", "off", "t", "f", "y", "n", "1", "0"))
"""Texts that pydantic takes for a truth value."""


@dataclass(frozen=True, slots=True)
class SchemaReport:
    """What a schema says about a document.

    Attributes:
        has_schema: Whether a program stored a schema; without one nothing is known.
        problems: What programs would refuse, each with its place.
        unknown_fields: Fields that programs pass over, each with the name that was probably meant, or "".
        repeated_fields: Fields that stand twice in one group; programs take the last.
    """

    has_schema: bool
    problems: tuple[str, ...]
    unknown_fields: Mapping[str, str]
    repeated_fields: tuple[str, ...] = ()


def without_values(schema: Schema, rules: tuple[str, ...] = ("default", "examples")) -> dict[str, Json]:
    """Return a schema without defaults and examples: a default may be a secret out of the program's environment.

    >>> without_values({"properties": {"default": {"type": "string", "default": "s3cret", "writeOnly": True}}})
    {'properties': {'default': {'type': 'string', 'writeOnly': True}}}
    """
    bare: dict[str, Json] = {}
    for rule, value in schema.items():
        if rule in ("properties", "$defs") and isinstance(value, dict):
            bare[rule] = {name: without_values(_object(inner), rules) for name, inner in value.items()}
        elif rule not in rules:
            bare[rule] = _bare(value, rules)
    return bare


def _bare(value: Json, rules: tuple[str, ...]) -> Json:
    if isinstance(value, dict):
        return without_values(value, rules)
    return [_bare(item, rules) for item in value] if isinstance(value, list) else value


def problems(document: Json, schema: Schema, *, is_yaml: bool = False) -> list[str]:
    """Return what a program with this schema would refuse, each with its place.

    >>> schema = {"properties": {"size": {"type": "integer", "minimum": 1}}, "required": ["size"], "type": "object"}
    >>> problems({"size": 0}, schema), problems({}, schema), problems({"size": "3"}, schema)
    (['size: should be at least 1'], ['size: is missing'], [])
    """
    notes = ScalarNotes()
    meant = as_meant(document, schema, notes) if is_yaml else document
    return notes.errors or list(_Check(schema).visit(meant, schema, ()))


def unknown_fields(document: Json, schema: Schema) -> dict[tuple[str, ...], str]:
    """Return the places of fields that the schema does not have, each with the name that was probably meant, or "".

    >>> unknown_fields({"fee_percnt": 2}, {"properties": {"fee_percent": {"type": "number"}}, "type": "object"})
    {('fee_percnt',): 'fee_percent'}
    """
    return dict(_Check(schema).unknown(document, schema, ()))


def field_paths(schema: Schema) -> dict[tuple[str, ...], Schema]:
    """Return the rules of every field by its path; ``*`` stands for the items of a list or dictionary.

    >>> list(field_paths({"properties": {"db": {"items": {"properties": {"host": {}}}}}}))
    [('db',), ('db', '*', 'host')]
    """
    return dict(_Check(schema).paths(schema, (), ()))


@dataclass(slots=True)
class ScalarNotes:
    """The YAML scalars of a document that may not mean what they are read as, each with its place.

    Attributes:
        warnings: Those that probably do: ``0644``, or ``no`` in a field without a type.
        errors: Those that a new version is rejected for: ``010`` or ``no`` in a number field.
    """

    warnings: list[str] = field(default_factory=list)
    errors: list[str] = field(default_factory=list)


def as_meant(document: Json, schema: Schema, notes: ScalarNotes | None = None) -> Json:
    """Return a YAML document in which each unquoted scalar has the type that its field wants.

    Args:
        document: The parsed document.
        schema: The model's schema.
        notes: Collects the doubtful scalars.
    """
    return _Check(schema).as_meant(document, schema, (), notes or ScalarNotes())


class _Check:
    """One schema and its definitions."""

    def __init__(self, schema: Schema) -> None:
        definitions = schema.get("$defs")
        self._definitions = definitions if isinstance(definitions, dict) else {}

    def _resolved(self, schema: object) -> Schema:
        for _ in range(DEPTH_MAX):
            reference = schema.get("$ref") if isinstance(schema, dict) else None
            if not isinstance(reference, str):
                break
            schema = self._definitions.get(reference.rpartition("/")[2])
        return schema if isinstance(schema, dict) else {}

    def visit(self, value: Json, schema: object, path: tuple[str, ...]) -> Iterator[str]:
        """Yield what is wrong with a value."""
        if len(path) > DEPTH_MAX:
            return
        rules = self._resolved(schema)
        for choice in _list(rules.get("allOf")):
            yield from self.visit(value, choice, path)
        for name in ("anyOf", "oneOf"):
            choices = _list(rules.get(name))
            refusals = [list(self.visit(value, choice, path)) for choice in choices]
            if refusals and all(refusals):
                nearest = [found for found, choice in zip(refusals, choices, strict=True) if _fits(value, choice)]
                yield from min(nearest or refusals, key=len)
                return
        wrong = next((text for text in _plain_problems(value, rules)), None)
        if wrong is not None:
            yield f"{_place(path)}: {wrong}"
        elif isinstance(value, dict):
            yield from self._fields(value, rules, path)
        elif isinstance(value, list):
            fixed = _list(rules.get("prefixItems"))
            for number, item in enumerate(value):
                inner = fixed[number] if number < len(fixed) else rules.get("items")
                yield from self.visit(item, inner, (*path, str(number)))

    def _fields(self, value: dict[str, Json], rules: Schema, path: tuple[str, ...]) -> Iterator[str]:
        properties = _object(rules.get("properties"))
        others = rules.get("additionalProperties")
        for name in _list(rules.get("required")):
            if isinstance(name, str) and name not in value:
                yield f"{_place((*path, name))}: is missing"
        for name, inner in value.items():
            if name in properties:
                yield from self.visit(inner, properties[name], (*path, name))
            elif others is False:
                yield f"{_place((*path, name))}: there is no such field{_meant(name, properties)}"
            else:
                yield from self.visit(inner, others, (*path, name))

    def unknown(self, value: Json, schema: object, path: tuple[str, ...]) -> Iterator[tuple[tuple[str, ...], str]]:
        """Yield the fields that no reading of the schema has."""
        choices = list(self._choices(schema, 0))
        if len(path) > DEPTH_MAX or not choices:
            return
        if isinstance(value, list):
            for number, item in enumerate(value):
                inner: list[Json] = [choice["items"] for choice in choices if "items" in choice]
                if len(inner) == len(choices):
                    yield from self.unknown(item, {"anyOf": inner}, (*path, str(number)))
        if not isinstance(value, dict):
            return
        objects = [choice for choice in choices if choice.get("type") == "object"]
        others: list[Json] = [one["additionalProperties"] for one in objects if one.get("additionalProperties")]
        if not objects or others or any("properties" not in one for one in objects):
            for name, inner_value in value.items() if len(others) == len(objects) else ():
                yield from self.unknown(inner_value, {"anyOf": others}, (*path, name))
            return  # any name will do
        for name, inner_value in value.items():
            known: list[Json] = [
                found for one in objects if (found := _object(one["properties"]).get(name)) is not None
            ]
            if known:
                yield from self.unknown(inner_value, {"anyOf": known}, (*path, name))
            else:
                names = [name for one in objects for name in _object(one["properties"])]
                yield (*path, name), next(iter(difflib.get_close_matches(name, names, 1)), "")

    def paths(
        self, schema: object, path: tuple[str, ...], inside: tuple[Schema, ...]
    ) -> Iterator[tuple[tuple[str, ...], Schema]]:
        """Yield the fields below a schema; those of a recursive model once."""
        for rules in self._choices(schema, 0):
            if not rules or any(rules is outer for outer in inside):
                continue
            for name, inner in _object(rules.get("properties")).items():
                yield (*path, name), _object(inner)
                yield from self.paths(inner, (*path, name), (*inside, rules))
            for inner in (rules.get("items"), rules.get("additionalProperties"), *_list(rules.get("prefixItems"))):
                yield from self.paths(inner, (*path, "*"), (*inside, rules))

    def as_meant(self, value: Json, schema: object, path: tuple[str, ...], notes: ScalarNotes) -> Json:
        """Return a value with each unquoted scalar in it decided."""
        choices = list(self._choices(schema, 0))
        if isinstance(value, dict):
            return {
                name: self.as_meant(inner, _part(choices, name), (*path, name), notes) for name, inner in value.items()
            }
        if isinstance(value, list):
            return [
                self.as_meant(item, _part(choices, place), (*path, str(place)), notes)
                for place, item in enumerate(value)
            ]
        return _scalar_as_meant(value, choices, _place(path), notes)

    def _choices(self, schema: object, depth: int) -> Iterator[Schema]:
        rules = self._resolved(schema)
        inner = [*_list(rules.get("anyOf")), *_list(rules.get("oneOf")), *_list(rules.get("allOf"))]
        if not inner:
            yield rules
        elif depth < DEPTH_MAX:
            for choice in inner:
                yield from self._choices(choice, depth + 1)


def _scalar_as_meant(scalar: Json, choices: list[Schema], place: str, notes: ScalarNotes) -> Json:
    """Return a scalar as text or converted, whichever the field's types allow."""
    kinds = {kind for choice in choices for kind in _kinds(choice)} - {"null", "object", "array"}
    if not isinstance(scalar, Ambiguous):
        return json.dumps(scalar) if kinds == {"string"} and type(scalar) in (int, float) else scalar
    text, value = str(scalar), scalar.value
    if not kinds:
        untyped = cast(int, value) if scalar.is_file_mode else scalar.untyped()
        if isinstance(untyped, bool) or scalar.is_octal or re.fullmatch(r"\d+\.\d+0", text):
            advice = "write a number without leading zeros" if untyped == text else "write that"
            notes.warnings.append(
                f"{place}: {text} is read as {json.dumps(untyped)}; {advice}, or quote it if it is text"
            )
        return untyped
    if any(text in _list(choice.get("enum")) or text == choice.get("const") for choice in choices):
        return text
    if isinstance(value, date):
        return value.isoformat() if kinds & {"date", "date-time"} else text
    if isinstance(value, bool):
        if kinds <= {"integer", "number"}:
            notes.errors.append(f"{place}: {text} is {value:d} in YAML 1.1 and text in YAML 1.2: write a number")
            return int(value)
        return value if "boolean" in kinds else text
    if not kinds & {"integer", "number", "duration", "date-time"} or "time" in kinds:
        return text
    if scalar.is_octal:
        plain = int(text.replace("_", ""))
        note = f"{place}: {text} is {value} in YAML 1.1 and {plain} in YAML 1.2: write {value} or {plain}"
        (notes.warnings if scalar.is_file_mode else notes.errors).append(note)
    return value


def _kinds(rules: Schema) -> list[str]:
    """Return the JSON types that a schema allows; for times and durations their format instead."""
    if rules.get("format") in ("time", "date", "date-time", "duration"):
        return [str(rules["format"])]
    if "type" in rules:
        return [str(rules["type"])]
    names = {bool: "boolean", int: "integer", float: "number", str: "string"}
    return [names.get(type(allowed), "null") for allowed in _list(rules.get("enum"))]


def _part(choices: list[Schema], name: str | int) -> Schema:
    """Return the schema of a field, or of a place in a list."""
    found: list[Json] = []
    for rules in choices:
        if isinstance(name, str):
            found.append(_object(rules.get("properties")).get(name, rules.get("additionalProperties")))
        else:
            fixed = _list(rules.get("prefixItems"))
            found.append(fixed[name] if name < len(fixed) else rules.get("items"))
    return {"anyOf": found}


def _plain_problems(value: Json, rules: Schema) -> Iterator[str]:
    """Yield what is wrong with a value itself, not with what is in it; the type first."""
    kind = rules.get("type")
    if kind == "string" and "format" in rules and isinstance(value, int | float):
        return  # a time or a duration may be a number of seconds
    if rules.get("format") == "time" and isinstance(value, str) and re.match(r"\d:\d\d", value):
        yield "should have two digits for the hour, as in 09:30"
    if isinstance(kind, str) and not _TYPES.get(kind, _anything)(value):
        yield f"should be {_ARTICLES.get(kind, kind)}"
        return
    if "const" in rules and str(value) != str(rules["const"]):
        yield f"should be {rules['const']}"
    allowed = rules.get("enum")
    if isinstance(allowed, list) and str(value) not in map(str, allowed):
        yield f"should be one of {', '.join(map(str, allowed))}"
    number = _number(value) if kind in ("integer", "number") else None
    if number is not None:
        for rule, holds, words in _BOUNDS:
            bound = rules.get(rule)
            if isinstance(bound, int | float) and math.isfinite(number) and not holds(number, bound):
                yield f"should be {words} {bound:g}"
    size = len(value) if isinstance(value, str | list | dict) else None
    if size is not None:
        for rule, holds, words in _SIZES:
            bound = rules.get(rule)
            if isinstance(bound, int) and kind == _SIZED[rule] and not holds(size, bound):
                yield f"should have {words} {bound} {_UNITS[_SIZED[rule]]}"
    pattern = rules.get("pattern")
    if isinstance(value, str) and isinstance(pattern, str) and kind == "string":
        try:
            found = re.search(pattern, value)
        except re.error:  # pydantic's expressions are Rust's, and mostly the same
            return
        if found is None:
            yield f"should match {pattern}"


def _number(value: Json) -> float | None:
    """Return a value as pydantic reads it where it wants a number; None when it is none."""
    if isinstance(value, bool | int | float):
        return float(value)
    if isinstance(value, str):
        try:
            return float(value)
        except ValueError:
            return None
    return None


def _anything(value: Json) -> bool:
    return True


def _is_whole(value: Json) -> bool:
    number = _number(value)
    return number is not None and number.is_integer()


_TYPES: dict[str, Callable[[Json], bool]] = {
    "object": lambda value: isinstance(value, dict),
    "array": lambda value: isinstance(value, list),
    "string": lambda value: isinstance(value, str),
    "number": lambda value: _number(value) is not None,
    "integer": _is_whole,
    "boolean": lambda value: value in (0, 1) or (isinstance(value, str) and value.lower() in _WORDS),
    "null": lambda value: value is None,
}
_ARTICLES = {
    "object": "a group of fields",
    "array": "a list",
    "string": "a text",
    "number": "a number",
    "integer": "a whole number",
    "boolean": "true or false",
    "null": "null",
}

_Bound = tuple[str, Callable[[float, float], bool], str]
_BOUNDS: tuple[_Bound, ...] = (
    ("minimum", lambda number, bound: number >= bound, "at least"),
    ("maximum", lambda number, bound: number <= bound, "at most"),
    ("exclusiveMinimum", lambda number, bound: number > bound, "above"),
    ("exclusiveMaximum", lambda number, bound: number < bound, "below"),
    (
        "multipleOf",
        lambda number, bound: not bound or abs(number / bound - round(number / bound)) < 1e-9,
        "a multiple of",
    ),
)
_SIZES: tuple[_Bound, ...] = (
    ("minLength", lambda size, bound: size >= bound, "at least"),
    ("maxLength", lambda size, bound: size <= bound, "at most"),
    ("minItems", lambda size, bound: size >= bound, "at least"),
    ("maxItems", lambda size, bound: size <= bound, "at most"),
)
_SIZED = {"minLength": "string", "maxLength": "string", "minItems": "array", "maxItems": "array"}
_UNITS = {"string": "characters", "array": "items"}


def _fits(value: Json, choice: Json) -> bool:
    """Return whether a value is of the kind that a choice is about, so that its refusal tells most."""
    kind = choice.get("type") if isinstance(choice, dict) else None
    return "$ref" in choice if kind is None and isinstance(choice, dict) else _TYPES.get(str(kind), _anything)(value)


def _meant(name: str, known: Mapping[str, Json]) -> str:
    nearest = difflib.get_close_matches(name, known, 1)
    return f"; did you mean {nearest[0]!r}?" if nearest else ""


def _place(path: tuple[str, ...]) -> str:
    return ".".join(path) or "document"


def _list(value: Json) -> list[Json]:
    return value if isinstance(value, list) else []


def _object(value: Json) -> dict[str, Json]:
    return value if isinstance(value, dict) else {}
