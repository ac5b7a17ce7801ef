"""Conversion between stored configurations and instances of the application's model.

The model is a pydantic model or a dataclass. Its JSON schema identifies the secret fields: those of type
``pydantic.SecretStr`` or marked with ``Field(json_schema_extra={"writeOnly": True})``.

Reading and writing run the application's validators, so call them through ``call_user_code``.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network
from pathlib import PurePath
from typing import Any, Generic, TypeVar, cast

import pydantic

from kvserver.system.textfile import decode_text
from recipes._base.serialization import changed_fields
from recipes.client.types import Json
from recipes.config.document import (
    DocumentFormat,
    Path,
    Raw,
    check_json_text,
    flatten,
    nest,
    read_document,
    walk,
    write_document,
)
from recipes.config.editing import assign, assignments, misspelled
from recipes.config.field_names import field_at
from recipes.config.flags import with_flag_paths
from recipes.config.generated_defaults import GeneratedDefaults
from recipes.config.merging import carry_over, with_field
from recipes.config.presets import describe_default
from recipes.config.redaction import Redactor
from recipes.config.schema import (
    FLAG_MARK,
    PRESETS_MARK,
    STANDARD_FORMATS_MARK,
    ScalarNotes,
    coerce_scalars,
    field_paths,
    rules_at,
    unknown_fields,
    without_values,
)
from recipes.config.schema_generator import LenientSchemaGenerator, SharedSchemaGenerator, is_settings
from recipes.config.secret_fields import secret_paths
from recipes.config.string_formats import FORMAT_MARK
from recipes.config.syntax import foreign_format, is_number_key, json_mistake, with_key_style
from recipes.errors import ConfigInvalidError

Model = TypeVar("Model")

_ANY: pydantic.TypeAdapter[Any] = pydantic.TypeAdapter(Any)


@dataclass(frozen=True, slots=True)
class LoadedConfig(Generic[Model]):
    """A validated configuration.

    Attributes:
        model: The model instance.
        raw: The stored form; empty for the default.
        version: The revision at which it was written; 0 for the default.
        unknown_fields: Maps each ignored field to the closest known name, or "".
        notes: Warnings and errors about ambiguous YAML scalars.
    """

    model: Model
    raw: Raw
    version: int
    unknown_fields: dict[str, str] = field(default_factory=dict)
    notes: ScalarNotes = field(default_factory=ScalarNotes)

    def new_errors(self, before: LoadedConfig[Model] | None) -> list[str]:
        """Return the ambiguous-scalar errors that ``before`` did not have."""
        return [note for note in self.notes.errors if before is None or note not in before.notes.errors]


class Binding(Generic[Model]):
    """Parses and serializes configurations for one model.

    Args:
        key: The configuration key, used in error messages.
        model: A pydantic model or a dataclass.
        format: The document format, or None for a tree of keys.
    """

    def __init__(self, key: str, model: type[Model], format: DocumentFormat | None) -> None:
        self._key = key
        self._format = format
        self._adapter: pydantic.TypeAdapter[Model] = pydantic.TypeAdapter(model)
        self._name = getattr(model, "__name__", str(model))
        self.generated = GeneratedDefaults(to_plain)

    def read(self, raw: Mapping[bytes, bytes]) -> Model:
        """Return the validated configuration.

        Raises:
            ConfigInvalidError: Parsing or validation failed. The error gives field paths and reasons, never values.
        """
        return self.with_flag_paths(self._read(raw))

    def with_flag_paths(self, value: Model) -> Model:
        """Return a configuration whose flags know their paths, which are their default salts."""
        return with_flag_paths(value) if self._has_flags else value

    @cached_property
    def _has_flags(self) -> bool:
        return FLAG_MARK in repr(self._schema)

    def _read(self, raw: Mapping[bytes, bytes]) -> Model:
        try:
            if self._format is None:
                return self._validated(nest(raw))
            text = decode_text(raw[b""])
            if self._format == "json":
                check_json_text(text)
                model = self._adapter.validate_json(text)
                return self._with_generated(model, lambda: json.loads(text))
            return self._validated(read_document(text, self._format))
        except pydantic.ValidationError as error:
            reason = "; ".join(
                f"{'.'.join(map(str, line['loc'])) or 'document'}: {line['msg']}"
                for line in error.errors(include_url=False, include_input=False, include_context=False)
            )
            if self._format == "json" and error.errors()[0]["type"] == "json_invalid":
                reason = foreign_format(text) or json_mistake(text) or reason
        except (ValueError, TypeError) as error:
            reason = str(error)
        except Exception as error:  # an application validator raised some other exception
            reason = f"{type(error).__name__}: {error}"
        (reason,) = self._scrubbed([reason], raw)
        raise ConfigInvalidError(f"{self._key} is not a valid {self._name}: {reason}", reason=reason)

    def _scrubbed(self, messages: list[str], raw: Mapping[bytes, bytes]) -> list[str]:
        """Return messages about a stored configuration without its secrets."""
        if not messages:
            return messages
        try:
            document = json.dumps(nest(raw)) if self._format is None else decode_text(raw.get(b"", b""))
        except ValueError:  # then no validator has seen a value
            return messages
        return self._redactor.scrub(messages, document, self._format or "json")

    @cached_property
    def _redactor(self) -> Redactor:
        return Redactor().with_schema(self._schema)

    def load(self, raw: Raw, version: int) -> LoadedConfig[Model]:
        """Return the validated configuration with its unknown fields and ambiguous scalars.

        Raises:
            ConfigInvalidError: Parsing or validation failed.
        """
        model = self.read(raw)
        plain = self.plain(raw)
        notes = ScalarNotes()
        if self._format == "yaml":
            coerce_scalars(plain, self._schema, notes)
            notes.warnings += self._keys_read_as_text(plain, model)
        notes = ScalarNotes(self._scrubbed(notes.warnings, raw), self._scrubbed(notes.errors, raw))
        unknown = self._unknown_fields(plain)
        names = self._scrubbed([".".join(path) for path in unknown], raw)
        return LoadedConfig(model, raw, version, dict(zip(names, unknown.values(), strict=True)), notes)

    def _keys_read_as_text(self, plain: Json, model: Model) -> Iterator[str]:
        """Yield a warning for each untyped dictionary that got a YAML number key as text."""
        keys = {path[:-1]: path for path, _ in walk(plain) if path and is_number_key(path[-1])}
        untyped = [path for path in keys.values() if not rules_at(self._schema, path)]
        dump = self._adapter.dump_python(model, by_alias=True, warnings=False) if untyped else None
        for path in untyped:
            with suppress(KeyError):  # the model converted the key, or ignores the field
                field_at(dump, path)
                yield f"{'.'.join(path)}: the key is read as text; quote it, or declare dict[int, ...] to get a number"

    def plain(self, raw: Mapping[bytes, bytes]) -> Json:
        """Return a stored configuration as plain data.

        Raises:
            ValueError: Parsing failed.
        """
        return nest(raw) if self._format is None else read_document(decode_text(raw[b""]), self._format)

    def _unknown_fields(self, plain: Json) -> dict[Path, str]:
        """Map each ignored field of a valid document to the closest known name, or "".

        The schema lists one name per field, but a model may accept aliases. Each candidate is therefore removed in turn
        to check whether the result changes.
        """
        return {
            path: meant
            for path, meant in unknown_fields(plain, self._schema).items()
            if self._is_the_same(plain, with_field(plain, path, None))
        }

    def _is_the_same(self, valid: Json, changed: Json) -> bool:
        """Return whether ``changed`` validates to the same configuration as ``valid``."""
        try:
            return self._validated(valid) == self._validated(changed)
        except Exception:  # validators can raise anything; the data is invalid without the field
            return False

    def _validated(self, plain: Json) -> Model:
        return self._with_generated(self._validate(plain), lambda: plain)

    def _with_generated(self, model: Model, parse: Callable[[], Json]) -> Model:
        return self.generated.restore(model, parse(), self._validate) if self._traits.met_factory else model

    def _validate(self, plain: Json) -> Model:
        if self._format is None:
            return self._adapter.validate_strings(plain)
        if self._format == "json":
            return self._adapter.validate_json(json.dumps(plain))
        return self._adapter.validate_python(coerce_scalars(plain, self._schema) if self._format == "yaml" else plain)

    def write(self, value: Model, replaced: Raw | None = None, shared_schema: Mapping[str, Json] | None = None) -> str:
        """Serialize a configuration (a tree as JSON) and verify that it round-trips.

        Values that this process read from its environment are omitted. Stored fields unknown to the model are
        preserved, because another version of the application may use them.

        Args:
            value: The configuration.
            replaced: The stored configuration being replaced.
            shared_schema: The stored schema, which includes the fields used by other versions.

        Raises:
            ConfigInvalidError: The value is invalid, cannot be serialized, does not round-trip, or would drop a field
                unknown to the model.
        """
        stored: Json = None
        with suppress(ValueError):  # an unparsable document has nothing to preserve
            stored = self.plain(replaced) if replaced else None
        try:
            plain = self._without_environment(self._dump(value), stored)
            if replaced and stored is not None:
                plain = self._with_foreign_fields(plain, replaced, stored, shared_schema)
            document = write_document(with_key_style(plain, stored), self._format or "json")
            raw = self._raw(plain)
        except (ValueError, TypeError) as error:
            raise ConfigInvalidError(f"{self._key} cannot be written: {error}", reason=str(error)) from None
        if changed := changed_fields(value, self.read(raw), excluded=True):
            reason = (
                f"{', '.join(changed)} would not be read back as given: a field needs the same name for reading and "
                "writing (alias=), no exclude=, and validators that leave a valid value as it is"
            )
            if self._format in (None, "toml"):
                reason += "; TOML and trees of keys cannot represent None"
            raise ConfigInvalidError(f"{self._key} cannot be written: {reason}", reason=reason)
        return document

    def edit(
        self, stored: Json, changes: Mapping[str, object], default: Model | None, *, is_canary: bool = False
    ) -> Json:
        """Return a stored configuration with some fields changed, after validating the result.

        Args:
            stored: The stored configuration as plain data, or None if there is none.
            changes: The new values by dotted attribute name.
            default: The configuration in use while none is stored.
            is_canary: Whether it is the canary version. If that is invalid already, it does not block the change.

        Raises:
            ValueError: A field does not exist, or the format cannot represent its value.
            ConfigInvalidError: The result is invalid.
        """
        by_path = assignments(changes, self._schema_by_name, stored)
        named = {self._aliased(path): to_plain(value) for path, value in by_path.items()}
        before = default if stored is None else self._read_back(stored)
        effective = None if before is None else self._dump(before)

        def current(path: Path) -> Json:
            with suppress(KeyError):
                return field_at(effective, path)
            return None

        plain = assign(stored, named, current)
        if errors := misspelled(plain, named, self._schema):
            raise ValueError("; ".join(errors))
        plain = assign(self._without_environment(plain, stored), named, current)
        replaced = [one for one in unknown_fields(stored, self._schema) if any(one[: len(p)] == p for p in named)]
        plain = carry_over(plain, stored, effective, replaced)  # another version of the model may use these
        if is_canary and before is None:
            return plain
        after = self._dump(self.read(self._raw(plain)))
        for path, value in named.items():
            with suppress(KeyError):  # the model excludes the field from dumps
                if value in (None, [], {}) and self._format in (None, "toml") and field_at(after, path):
                    raise ValueError(f"{'.'.join(path)}: this format cannot store {value}, so the default would apply")
        return plain

    @cached_property
    def _schema_by_name(self) -> dict[str, Json]:
        return self._adapter.json_schema(by_alias=False, schema_generator=LenientSchemaGenerator)

    def _aliased(self, path: Path) -> Path:
        """Translate a path of attribute names to the names used in documents."""
        aliases = dict(zip(field_paths(self._schema_by_name), field_paths(self._schema), strict=False))
        pattern: Path = ()
        names = []
        for name in path:
            pattern += (name if (*pattern, name) in aliases else "*",)
            names.append(aliases[pattern][-1] if pattern in aliases else name)
        return tuple(names)

    def _dump(self, value: Model) -> Json:
        return to_plain(value, self._adapter)

    def _raw(self, plain: Json) -> Raw:
        return flatten(plain) if self._format is None else {b"": write_document(plain, self._format).encode()}

    def _read_back(self, plain: Json) -> Model | None:
        """Return the model that plain data would load as after being stored, or None if invalid."""
        try:
            return self.read(self._raw(plain))
        except ConfigInvalidError:
            return None

    def _without_environment(self, plain: Json, stored: Json) -> Json:
        """Keep the stored value (or absence) of each field for which this process supplies the same value itself.

        In a pydantic-settings model this can be any field. In other models it applies to secrets and to scalars from a
        default factory. Their constant defaults are written so that programs without the model can see them.
        """
        classes = self._traits.classes
        if any(is_settings(kind) and not getattr(kind, "__pydantic_custom_init__", True) for kind in classes):
            raise ValueError(
                "pydantic-settings 2.6.0 ignores the environment when it validates a document, so secrets from the "
                "environment would be stored: upgrade it to 2.6.1 or later"
            )
        whole = self._read_back(plain)
        if whole is None:
            return plain
        wanted = self._dump(whole)
        fields = field_paths(self._schema)
        secrets = self.secrets()
        for path, value in _fields(plain, ()):
            rules = fields.get(path, {})
            is_computed = bool(rules) and "default" not in rules and isinstance(value, str | int | float)
            if not (self._reads_environment or is_computed or path in secrets):
                continue
            is_constant = "default" in rules and rules["default"] == value
            for source in (stored,) if is_constant else (stored, None):
                shorter = with_field(plain, path, source)
                back = whole if shorter == plain else self._read_back(shorter)
                if back is not None and self._dump(back) == wanted and self._raw(shorter):
                    plain = shorter
                    break
        return plain

    def _with_foreign_fields(
        self, plain: Json, replaced: Raw, stored: Json, shared_schema: Mapping[str, Json] | None
    ) -> Json:
        """Add the stored fields that the model does not know.

        Raises:
            ValueError: They cannot be preserved.
        """
        try:
            understood = self._dump(self.read(replaced))
            foreign = self._unknown_fields(stored)
        except ConfigInvalidError:
            understood = None
            foreign = unknown_fields(stored, self._schema)
        advice = "publish from the version that has it, or edit the document with `kvctl config publish`"
        try:
            merged = carry_over(plain, stored, understood, foreign)
        except ValueError as error:
            raise ValueError(f"{error}: {advice}") from None
        if merged == plain or self._read_back(merged) is not None or self._read_back(plain) is None:
            return merged
        # The model forbids extra fields. Fields that no version knows are typos, which a publish may drop.
        typos = foreign if shared_schema is None else unknown_fields(stored, shared_schema)
        if used := [".".join(path) for path in foreign if path not in typos]:
            raise ValueError(f"it would drop {', '.join(used)}, which another version of the program uses: {advice}")
        return plain

    @cached_property
    def _schema(self) -> dict[str, Json]:
        return self.schema()

    @cached_property
    def _traits(self) -> LenientSchemaGenerator:
        """A generator that has visited every part of the model."""
        generator = LenientSchemaGenerator()
        generator.generate(self._adapter.core_schema)
        return generator

    @property
    def _reads_environment(self) -> bool:
        """Whether the model is or contains a pydantic-settings class."""
        return self._traits.met_settings

    def schema(self) -> dict[str, Json]:
        """Return the model's JSON schema."""
        return cast(
            "dict[str, Json]", self._adapter.json_schema(by_alias=True, schema_generator=LenientSchemaGenerator)
        )

    def shared_schema(self, default: Model | None = None) -> dict[str, Json]:
        """Return the schema to store for editors. No field is required if the environment can supply values."""
        omitted = ("default", "examples", *(["required"] if self._reads_environment else []))
        classes = self._traits.classes
        shared = without_values(SharedSchemaGenerator(classes).generate(self._adapter.core_schema), omitted)
        shared[PRESETS_MARK] = [] if default is None else [describe_default(default, classes)]
        if not self._traits.met_parser and any(f"{rule!r}:" in repr(shared) for rule in ("format", FORMAT_MARK)):
            shared[STANDARD_FORMATS_MARK] = True
        return shared

    def secrets(self) -> tuple[Path, ...]:
        """Return the paths of the model's secret fields."""
        return secret_paths(self.schema())


def to_plain(value: object, adapter: pydantic.TypeAdapter[Any] = _ANY) -> Json:
    """Return a value as plain data, with its secrets revealed."""
    if adapter is _ANY:
        value = _unwrapped(value)
    return _revealed(
        cast(Json, adapter.dump_python(value, mode="json", by_alias=True, warnings=False)),
        adapter.dump_python(value, by_alias=True, warnings=False),
    )


def raw_of(document: str, format: DocumentFormat | None) -> Raw:
    """Return the stored form of a document: a tree of keys if ``format`` is None.

    Raises:
        ValueError: The document cannot be parsed.
    """
    if format is None:
        return flatten(read_document(document, "json"))
    return {b"": document.encode()}


def _unwrapped(value: object) -> object:
    """Unwrap the values that pydantic cannot dump without a type. For secrets and addresses, it can from 2.10 on."""
    if isinstance(value, PurePath | IPv4Address | IPv6Address | IPv4Network | IPv6Network):
        return str(value)
    if isinstance(value, pydantic.SecretStr | pydantic.SecretBytes | pydantic.Secret):
        return value.get_secret_value()
    if isinstance(value, dict):
        return {name: _unwrapped(inner) for name, inner in value.items()}
    if isinstance(value, list | tuple | set | frozenset):
        return [_unwrapped(inner) for inner in value]
    return value


def _revealed(shown: Json, real: object) -> Json:
    """Return a dump with the real secret values, which pydantic masks with asterisks."""
    if isinstance(real, pydantic.SecretStr):
        return real.get_secret_value()
    if isinstance(real, pydantic.SecretBytes):
        return real.get_secret_value().decode()
    if isinstance(shown, dict) and isinstance(real, dict):
        return {
            name: _revealed(value, inner) for (name, value), inner in zip(shown.items(), real.values(), strict=True)
        }
    if isinstance(shown, list) and isinstance(real, list | tuple | set | frozenset):
        return [_revealed(value, inner) for value, inner in zip(shown, real, strict=True)]
    return shown


def _fields(plain: Json, path: Path) -> Iterator[tuple[Path, Json]]:
    """Yield the fields of nested dictionaries, parents before children."""
    for name, value in plain.items() if isinstance(plain, dict) else ():
        yield (*path, name), value
        yield from _fields(value, (*path, name))
