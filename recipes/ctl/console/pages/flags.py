"""The feature flags on a configuration's page. Each control changes one field, so it overwrites no concurrent edit."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress

from recipes.client.types import Json
from recipes.config.admin.stored_bases import MergedView
from recipes.config.documents.document import Path
from recipes.config.flags import Flag, flag_from_fields
from recipes.config.json_schema.schema import Schema, field_paths, is_flag
from recipes.config.model.presets import lost_presets, shared_default
from recipes.ctl.console.urls import Query, RequestError


def read_flags(view: MergedView) -> dict[str, Flag]:
    """Return the valid flags of a configuration by dotted name. The stored schema says which fields are flags."""
    if view.problems:
        return {}
    schema = view.schema
    plain = view.document
    flags: dict[str, Flag] = {}
    for pattern in (path[:-1] for path in field_paths(schema) if path[-1] == "enabled"):
        for path, stored in _matches(plain, pattern, ()):
            fields = shared_default(schema, plain, path) or {} if stored is None else stored
            if _is_flag(schema, path) and isinstance(fields, dict):
                # Skip an invalid flag. The page already shows that it was rejected.
                with suppress(ValueError):
                    flags[".".join(path)] = flag_from_fields(fields)
    return flags


def unswitchable(flags: Iterable[str], view: MergedView, inherited: Json, is_stored: bool) -> set[str]:
    """Return the flags that cannot be stored alone, because that would reset other values that the program declares."""
    stored = view.document if is_stored else None
    return {name for name in flags if lost_presets(view.schema, stored, [(*name.split("."), "enabled")], inherited)}


def _is_flag(schema: Schema, path: Path) -> bool:
    return not any("." in name for name in path) and is_flag(schema, path)


def _matches(plain: Json, pattern: Path, path: Path) -> Iterator[tuple[Path, Json]]:
    """Yield the paths that match a pattern, each with its stored value or None."""
    if not pattern:
        yield path, plain
        return
    names = [pattern[0]]
    if pattern[0] == "*":
        names = list(plain) if isinstance(plain, dict) else []
    for name in names:
        yield from _matches(plain.get(name) if isinstance(plain, dict) else None, pattern[1:], (*path, name))


def requested_change(form: Query) -> tuple[str, bool | float]:
    """Return the dotted name and the new value of the field that a flag's form changes.

    Raises:
        RequestError: The percentage is invalid.
    """
    name = form.text("flag")
    if form.text("enabled"):
        return f"{name}.enabled", form.text("enabled") == "true"
    try:
        return f"{name}.percent", Flag(percent=float(form.text("percent"))).percent
    except ValueError:
        raise RequestError("Enter a percentage of users from 0 to 100.") from None
