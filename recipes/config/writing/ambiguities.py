"""Finds the parts of a new document that processes would not read as they are written. No I/O."""

from __future__ import annotations

import json
import re
import tomllib
from collections.abc import Iterator
from decimal import Decimal
from functools import partial

import yaml

from recipes.config.documents.document import DocumentFormat, Path, read_document, repeated_fields, walk
from recipes.config.documents.syntax import Ambiguous
from recipes.config.json_schema.schema import Schema, rules_at
from recipes.config.json_schema.string_formats import FORMAT_MARK

_LONG_NUMBER = re.compile(r"[\d._]{16}")
_FLOAT = re.compile(r"[-+]?(?=.*[.e])\d*\.?\d*(e[-+]?\d{1,9})?", re.IGNORECASE)


def new_ambiguities(text: str, active: str | None, format: DocumentFormat, schema: Schema) -> list[str]:
    """Return an error for each part of a document that would be lost or misread, unless the active one has it too."""
    found = dict(_ambiguities(text, format, schema))
    known = dict(_ambiguities(active, format, schema)) if found and active else {}
    return [error for written, error in found.items() if written not in known]


def _ambiguities(text: str, format: DocumentFormat, schema: Schema) -> Iterator[tuple[str, str]]:
    try:
        # Only YAML has numbers in base 60.
        plain = read_document(text, format) if format == "yaml" else None
        repeated = repeated_fields(text, format)
    except (ValueError, RecursionError):
        return
    for name, lost in repeated.items():
        if any(isinstance(value, dict | yaml.MappingNode) for value in lost):
            yield f"{name} {lost}", f"the section {name} occurs twice, and only the last one is read: merge the two"
    for path, value in walk(plain):
        is_base_60 = isinstance(value, Ambiguous) and value.count(":") == 1 and "." not in value
        if is_base_60 and any(rules.get("format") == "duration" for rules in rules_at(schema, path)):
            advice = f"write {value}:00 for hours and minutes, or a number of seconds"
            yield f"{path} {value}", f"{'.'.join(path)}: YAML reads {value} as minutes and seconds: {advice}"
    for path, digits in rounded_decimals(text, format, schema).items():
        yield f"{path} {digits}", f"{'.'.join(path)}: a Decimal would lose digits of this number: quote it"


def rounded_decimals(text: str, format: DocumentFormat, schema: Schema, at: Path = ()) -> dict[Path, str]:
    """Return the unquoted numbers that a ``Decimal`` field would get rounded. Without a schema, any field counts."""
    if not _LONG_NUMBER.search(text):
        return {}
    parse = partial((json if format == "json" else tomllib).loads, parse_float=Ambiguous)
    try:
        plain = read_document(text, format) if format == "yaml" else parse(re.sub("\r\n?", "\n", text))
    except (ValueError, RecursionError):
        return {}
    found = {}
    for path, value in walk(plain):
        if isinstance(value, Ambiguous) and _FLOAT.fullmatch(digits := value.replace("_", "")):
            is_decimal = not schema or any(one.get(FORMAT_MARK) == "decimal" for one in rules_at(schema, at + path))
            # Some programs print every float with 17 digits, so accept that form while the field's type is unknown.
            exact_forms = [repr(float(digits))] if schema else [repr(float(digits)), f"{float(digits):.17g}"]
            if is_decimal and Decimal(digits) not in map(Decimal, exact_forms):
                found[path] = digits
    return found
