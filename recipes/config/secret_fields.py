"""Finds the secret fields of a JSON schema: those marked ``writeOnly``, as pydantic marks ``SecretStr``."""

from __future__ import annotations

from collections.abc import Mapping

from recipes.client.types import Json
from recipes.config.document import Path
from recipes.config.rollout import decode_paths

ALIASES_MARK = "x-aliases"
"""The keyword that lists the other paths under which a model accepts a field. JSON Schema names only one."""

INHERITED_MARK = "x-secret-paths"
"""The keyword that lists the paths that were secret in the schemas that this one replaced."""


def secret_paths(schema: Mapping[str, Json]) -> tuple[Path, ...]:
    """Return the paths of a schema's secret fields."""
    definitions = schema.get("$defs")
    finder = _SecretFinder(definitions if isinstance(definitions, dict) else {})
    finder.visit(dict(schema), (), ())
    found = set(map(_at_any_depth, finder.paths)) if finder.recursive else finder.paths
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


class _SecretFinder:
    """Walks a JSON schema and collects the paths of secret fields."""

    def __init__(self, definitions: Mapping[str, Json]) -> None:
        self._definitions = definitions
        self.paths: set[Path] = set()
        self.recursive = False

    def visit(self, schema: Json, path: Path, inside: tuple[str, ...]) -> None:
        if not isinstance(schema, dict):
            return
        if schema.get("writeOnly") is True:
            self.paths.add(path or ("*",))
            return
        reference = schema.get("$ref")
        if isinstance(reference, str):
            name = reference.rpartition("/")[2]
            if name in inside:
                self.recursive = True
            else:
                self.visit(self._definitions.get(name), path, (*inside, name))
        self.visit(schema.get("contentSchema"), path, inside)
        for name in ("anyOf", "allOf", "oneOf", "prefixItems"):
            choices = schema.get(name)
            for choice in choices if isinstance(choices, list) else ():
                self.visit(choice, (*path, "*") if name == "prefixItems" else path, inside)
        by_pattern = _object(schema.get("patternProperties")).values()
        for inner in (schema.get("items"), schema.get("additionalProperties"), *by_pattern):
            self.visit(inner, (*path, "*"), inside)
        for name, inner in _object(schema.get("properties")).items():
            for names in ((name,), *decode_paths(_object(inner).get(ALIASES_MARK))):
                self.visit(inner, (*path, *names), inside)


def _object(value: Json) -> dict[str, Json]:
    return value if isinstance(value, dict) else {}
