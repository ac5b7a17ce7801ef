"""Asks a pydantic-settings class what its sources supply.

That package has no public way to run the sources without validating the result. A subclass therefore stops the
validation as soon as it gets its input. Sources may read files or the network, so call this through ``call_user_code``.
"""

from __future__ import annotations

import copy
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from contextvars import ContextVar, copy_context
from functools import cache, partial
from typing import Any, TypeAlias

import pydantic

from recipes.config.documents.document import Path
from recipes.config.documents.model_tree import is_settings, parts_of

_MARKER = "730914628517"
"""Digits are still recognizable after a source has changed the case or the type of a value."""

WITHOUT_FILES: Mapping[str, Any] = {"_secrets_dir": []}
"""The constructor argument with which a pydantic-settings class reads no secret files."""

_NOT_VALIDATING = ("strict_schema", "default", "metadata", "serialization")
"""The parts of a core schema that lax validation does not apply."""

_Change: TypeAlias = Callable[[Sequence[Any]], Sequence[Any]]
_change: ContextVar[_Change] = ContextVar("change")


class _StoppedError(Exception):
    """Carries the input of a model out of its validation."""


def from_environment(kind: type[pydantic.BaseModel]) -> dict[str, Any]:
    """Return the input that a pydantic-settings class gets from its own sources in this process."""
    return _input_of(kind, {}) or {}


def from_files(kind: type[pydantic.BaseModel]) -> tuple[dict[str, Any], set[str]]:
    """Return the values that a pydantic-settings class reads from its secret files, and the fields with broken files.

    The name "" stands for all fields, if a source fails as a whole.
    """
    broken: set[str] = set()
    with_files = _input_of(kind, {}, lambda sources: [_tolerant(one, broken) for one in sources])
    without_files = _input_of(kind, WITHOUT_FILES, partial(_replaced, {}))
    return ({}, {""}) if with_files is None else (_added(with_files, without_files or {}), broken)


def own_directories(kind: type[pydantic.BaseModel]) -> list[Any]:
    """Return the secret directories of a class's custom sources, which ``WITHOUT_FILES`` does not disable."""

    def stop(sources: Sequence[Any]) -> Sequence[Any]:
        raise _StoppedError([path for one in sources for path in as_directories(getattr(one, "secrets_dir", None))])

    return list(_input_of(kind, WITHOUT_FILES, stop) or ()) if has_custom_sources(kind) else []


def as_directories(secrets_dir: Any) -> list[Any]:
    """Return the value of a ``secrets_dir`` option as a list."""
    return [secrets_dir] if isinstance(secrets_dir, str | os.PathLike) and secrets_dir else list(secrets_dir or ())


def create_without_files(kind: type, arguments: Mapping[str, Any], contents: dict[str, Any]) -> object:
    """Create an instance of a settings class that gets ``contents`` in place of the contents of its secret files."""
    instance = _create(_subclass(kind), {**arguments, **WITHOUT_FILES}, partial(_replaced, contents))
    # Switch the instance back to the original class, because pydantic's `==` compares classes. The subclass was needed
    # only for creating it.
    object.__setattr__(instance, "__class__", kind)
    return instance


def _replaced(contents: dict[str, Any], sources: Sequence[Any]) -> Sequence[Any]:
    """Replace each source of secret files with one that supplies ``contents``."""
    return [_constant_source(one.__class__)(contents) if _has_files(one) else one for one in sources]


@cache
def _constant_source(kind: type) -> Any:
    # Subclass the original source, because pydantic-settings warns about an option if it finds no source of the
    # matching class.
    methods = {"__init__": lambda self, data: setattr(self, "data", data), "__call__": lambda self: self.data}
    return type(kind.__name__, (kind,), methods)


def _tolerant(source: Any, broken: set[str]) -> object:
    """Make a source of secret files skip the fields whose files are broken, and add their names to ``broken``."""

    def attempt(method: str, name: str, *arguments: object) -> Any:
        # Treat any exception from the source or its parser as a broken file. Discard the exception's message, because
        # the message may quote the secret.
        with suppress(Exception):
            return getattr(type(source), method)(source, *arguments)
        broken.add(name)
        return None

    if _has_files(source):
        source = copy.copy(source)
        source.get_field_value = lambda field, name: attempt("get_field_value", name, field, name) or (None, "", False)
        source.prepare_field_value = lambda name, *others: attempt("prepare_field_value", name, name, *others)
    return source


def _has_files(source: object) -> bool:
    return getattr(source, "secrets_dir", None) is not None


def _added(larger: Mapping[str, Any], smaller: Mapping[str, Any]) -> dict[str, Any]:
    added = {}
    for name, value in larger.items():
        if name not in smaller or value != smaller[name]:
            are_groups = isinstance(value, dict) and isinstance(smaller.get(name), dict)
            added[name] = _added(value, smaller[name]) if are_groups else value
    return added


def spellings_of(kind: Any, key: str) -> set[str]:
    """Return all names of the field that has this name or alias, in lower case."""
    fields = ({one.casefold() for one in _names(kind, name)} for name in kind.model_fields)
    return next((names for names in fields if key.casefold() in names), {key.casefold()})


def has_custom_sources(kind: type) -> bool:
    """Return whether a class overrides the sources of ``BaseSettings``."""
    return is_settings(kind) and sum("settings_customise_sources" in vars(one) for one in kind.__mro__) > 1


@cache
def strings_skip_sources() -> bool:
    """Return whether ``validate_strings`` skips a model's ``__init__``, which runs the sources, as in pydantic 2.9."""

    class Probe(pydantic.BaseModel):
        is_skipped: bool = True

        def __init__(self) -> None:
            super().__init__(is_skipped=False)

    return Probe.model_validate_strings({}).is_skipped


def has_strict_values(schema: object) -> bool:
    """Return whether a core schema has a strict class or value, whose text only ``validate_strings`` converts."""
    if isinstance(schema, list | tuple):
        return any(map(has_strict_values, schema))
    if not isinstance(schema, dict):
        return False
    if schema.get("strict") is True and schema.get("type") not in ("str", "union"):
        return True
    # A dict without a "type" is not a schema, but maps field names to schemas. Skip none of its keys, because a field
    # can have any name.
    skipped = _NOT_VALIDATING if isinstance(schema.get("type"), str) else ()
    return any(has_strict_values(part) for name, part in schema.items() if name not in skipped)


def has_valid_environment(adapter: pydantic.TypeAdapter[Any]) -> bool:
    """Return whether a model's sources cause no error of their own. It requires :func:`strings_skip_sources`."""

    def errors(validate: Callable[[Any], object]) -> set[object]:
        try:
            validate({})
        except pydantic.ValidationError as error:
            # Ignore missing fields and errors of the whole model, because a document may resolve those.
            return {line["loc"] for line in error.errors() if line["loc"] and line["type"] != "missing"}
        except Exception as error:
            # A settings source or a validator can raise any exception. Such an exception has no field location, so
            # identify it by its type.
            return {type(error)}
        return set()

    return errors(adapter.validate_python) <= errors(adapter.validate_strings)


def unread_fields(value: object, plain: object, path: Path = ()) -> Iterator[tuple[Path, type]]:
    """Yield each field of a document that its class never gets to see, with that class.

    Args:
        value: What the model has made of the document.
        plain: The document.
        path: The current position in both.
    """
    value = value.root if isinstance(value, pydantic.RootModel) else value
    kind: type = type(value)
    parts = {one.casefold(): part for name, part in (parts_of(value) or {}).items() for one in _names(kind, str(name))}
    for key, data in (parts_of(plain) or {}).items():
        name = str(key)
        if name.casefold() not in parts:
            continue
        if ignores_arguments(kind):
            yield (*path, name), kind
        else:
            yield from unread_fields(parts[name.casefold()], data, (*path, name))


def ignores_arguments(kind: type) -> bool:
    """Return whether a class's custom sources omit its constructor arguments, and so the stored document's values."""
    return has_custom_sources(kind) and _ignores_arguments(kind)


@cache
def _ignores_arguments(kind: type[pydantic.BaseModel]) -> bool:
    """Return whether none of a constructor's arguments, which is how a document is passed, reaches the validation.

    Looking for ``init_settings`` among the sources would not do, because another source may wrap it.
    """
    # Pass a marker under every declared name, because a custom source may forward only declared names. Add an
    # undeclared name too, because a source with higher priority may override all the declared ones.
    names = [*(one for name in kind.model_fields for one in _names(kind, name)), "undeclared_field"]
    received = _input_of(kind, {**dict.fromkeys(names, _MARKER), **WITHOUT_FILES})
    return received is not None and _MARKER not in repr(received)


def _names(kind: type, name: str) -> list[str]:
    """Return the name of a field or an entry, and its aliases."""
    field = kind.model_fields.get(name) if issubclass(kind, pydantic.BaseModel) else None
    alias = None if field is None else field.validation_alias
    aliases = alias.choices if isinstance(alias, pydantic.AliasChoices) else [alias]
    return [name, *(one for one in aliases if isinstance(one, str))]


def _input_of(kind: type, arguments: Mapping[str, object], change: _Change = list) -> dict[str, Any] | None:
    """Return what a class would validate, given the arguments of its constructor, or None if that is unknown."""
    try:
        _create(_stopping_subclass(kind), arguments, change)
    except Exception as error:
        # Return the input that `_StoppedError` carries. For any other error, return None: a source has either rejected
        # these arguments or is broken. A broken source need not be reported here, because every validation reports it.
        return error.args[0] if isinstance(error, _StoppedError) else None
    return None


def _create(subclass: type, arguments: Mapping[str, object], change: _Change) -> object:
    """Instantiate a class made by :func:`_subclass`, with ``change`` applied to its list of settings sources."""
    context = copy_context()
    context.run(_change.set, change)
    return context.run(subclass, **arguments)


@cache
def _subclass(kind: Any) -> Any:
    def customise(cls: type, /, *arguments: object, **options: object) -> tuple[object, ...]:
        return tuple(_change.get()(kind.settings_customise_sources(*arguments, **options)))

    namespace = {"__module__": kind.__module__, "settings_customise_sources": classmethod(customise)}
    return type(kind)(kind.__name__, (kind,), namespace)


@cache
def _stopping_subclass(kind: type) -> type[pydantic.BaseModel]:
    def stop(cls: type, data: object) -> object:
        raise _StoppedError(data)

    validators: Any = {"stop_at_input": pydantic.model_validator(mode="before")(stop)}
    base: type[pydantic.BaseModel] = _subclass(kind)
    return pydantic.create_model(kind.__name__, __base__=base, __module__=kind.__module__, __validators__=validators)
