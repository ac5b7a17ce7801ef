"""Finds the secret fields of a JSON schema: those marked ``writeOnly``, as pydantic marks ``SecretStr``."""

from __future__ import annotations

from collections.abc import Mapping

from recipes.client.types import Json
from recipes.config.documents.document import Path
from recipes.config.documents.rollout import decode_paths
from recipes.config.json_schema.field_type import ALIASES_MARK, FieldType, Schema, as_object

INHERITED_MARK = "x-secret-paths"
"""The keyword that lists the paths that were secret in the schemas that this one replaced."""


def secret_paths(schema: Mapping[str, Json]) -> tuple[Path, ...]:
    """Return the paths of a schema's secret fields."""
    found: set[Path] = set()
    is_recursive = False

    def visit(kind: FieldType, path: Path, inside: tuple[Schema, ...]) -> None:
        nonlocal is_recursive
        for variant in kind.variants:
            if variant.has_mark("writeOnly"):
                found.add(path or ("*",))
            elif any(variant.rules is outer for outer in inside):
                is_recursive = True
            else:
                parts: list[tuple[Path, Json]] = [(("*",), rules) for rules in variant.members()]
                if "contentSchema" in variant.rules:
                    parts.append(((), variant.rules["contentSchema"]))
                for name, rules in variant.properties.items():
                    parts += [(names, rules) for names in ((name,), *decode_paths(as_object(rules).get(ALIASES_MARK)))]
                for names, rules in parts:
                    visit(kind.inner([rules]), (*path, *names), (*inside, variant.rules))

    visit(FieldType.of(schema), (), ())
    if is_recursive:
        found = set(map(_at_any_depth, found))
    return tuple(sorted(found.union(decode_paths(schema.get(INHERITED_MARK)))))


def with_secrets_of(schema: dict[str, Json], replaced: Mapping[str, Json]) -> dict[str, Json]:
    """Return a schema that also marks the secrets of the one that it replaces, since stored versions still hold them.

    >>> with_secrets_of({}, {"properties": {"token": {"writeOnly": True}}})
    {'x-secret-paths': [['token']]}
    """
    missing = set(secret_paths(replaced)).difference(secret_paths(schema))
    if not missing:
        return schema
    inherited = sorted(missing.union(decode_paths(schema.get(INHERITED_MARK))))
    return {**schema, INHERITED_MARK: [list(path) for path in inherited]}


def field_name(path: Path) -> str:
    """Return the last name in a path that is not a wildcard, or "" if there is none."""
    return next((name for name in reversed(path) if name not in ("*", "**")), "")


def _at_any_depth(path: Path) -> Path:
    name = field_name(path)
    return ("**", name) if name else ("*",)
