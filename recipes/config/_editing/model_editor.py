"""Writes documents for a process that has the model. No I/O.

A document gets no value that reaches the process by another way, from its environment or from a base. It runs the
application's validators, so call it through ``call_user_code``.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Generic

from kvserver.system.textfile import decode_text
from recipes._base.serialization import changed_fields
from recipes.client.types import Json
from recipes.config._bases import check_inherited_lists, merge
from recipes.config.binding import Binding, Model, ParsedDocument, to_plain
from recipes.config.document import Path, Raw, field_at, flatten, nest, read_document, write_document
from recipes.config.editing import assign, assignments, misspelled
from recipes.config.merging import carry_over, with_field
from recipes.config.schema import field_paths, unknown_fields
from recipes.config.schema_generator import is_settings
from recipes.config.syntax import with_key_style
from recipes.errors import ConfigInvalidError


class ModelEditor(Generic[Model]):
    """Serializes and edits the own document of one configuration.

    Args:
        binding: The binding of the application's model.
        bases: The stored bases, or None if the configuration declares none.
    """

    def __init__(self, binding: Binding[Model], bases: Sequence[ParsedDocument] | None = None) -> None:
        self._binding = binding
        self._format = binding.format
        self._schema = binding.own_schema
        self._bases = bases or ()
        self._has_bases = bases is not None

    def write(self, value: Model, replaced: Raw | None = None, shared_schema: Mapping[str, Json] | None = None) -> str:
        """Serialize a configuration (a tree as JSON) and verify that it round-trips.

        Stored fields unknown to the model are preserved, because another version of the application may use them.

        Args:
            value: The configuration.
            replaced: The stored configuration being replaced.
            shared_schema: The stored schema, which includes the fields used by other versions.

        Raises:
            ConfigInvalidError: The value is invalid, cannot be serialized, does not round-trip, or would drop a field
                unknown to the model.
        """
        key = self._binding.key
        stored: Json = None
        if replaced:
            with suppress(ValueError):  # an unparsable document has nothing to preserve
                stored = read_document(decode_text(replaced[b""]), self._format) if self._format else nest(replaced)
        try:
            plain = self._without_supplied(self._binding.dump(value), stored)
            if replaced and stored is not None:
                plain = self._with_foreign_fields(plain, replaced, stored, shared_schema)
            document = write_document(with_key_style(plain, stored), self._format or "json")
            raw = self._raw(plain)
        except (ValueError, TypeError) as error:
            raise ConfigInvalidError(f"{key} cannot be written: {error}", reason=str(error)) from None
        if changed := changed_fields(value, self._read(raw), excluded=True):
            reason = (
                f"{', '.join(changed)} would not be read back as given: a field needs the same name for reading and "
                "writing (alias=), no exclude=, and validators that leave a valid value as it is"
            )
            if self._format in (None, "toml"):
                reason += "; TOML and trees of keys cannot represent None"
            if self._bases:
                reason += "; a document cannot remove an entry of a base's mapping"
            raise ConfigInvalidError(f"{key} cannot be written: {reason}", reason=reason)
        return document

    def paths(self, changes: Mapping[str, object], stored: Json = None) -> dict[Path, object]:
        """Return new values by their paths in a document, given them by dotted attribute name.

        Raises:
            ValueError: A name is malformed or ambiguous.
        """
        by_attribute = assignments(changes, self._binding.schema_by_name, self._merged(stored))
        return {self._aliased(path): value for path, value in by_attribute.items()}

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
        named = {path: to_plain(value) for path, value in self.paths(changes, stored).items()}
        before = default if stored is None else self._read_back(stored)
        effective = None if before is None else self._binding.dump(before)

        def current(path: Path) -> Json:
            with suppress(KeyError):
                return field_at(effective, path)
            return None

        check_inherited_lists(self._merged(None), stored, named)
        plain = assign(stored, named, current)
        if errors := misspelled(plain, named, self._schema):
            raise ValueError("; ".join(errors))
        plain = self._without_supplied(plain, stored, named)
        replaced = [one for one in unknown_fields(stored, self._schema) if any(one[: len(p)] == p for p in named)]
        plain = carry_over(plain, stored, effective, replaced)  # another version of the model may use these
        if is_canary and before is None:
            return plain
        after = self._binding.dump(self._read(self._raw(plain)))
        for path, value in named.items():
            with suppress(KeyError):  # the model excludes the field from dumps
                if value in (None, [], {}) and self._format in (None, "toml") and field_at(after, path):
                    raise ValueError(f"{'.'.join(path)}: this format cannot store {value}, so the default would apply")
        return plain

    def _merged(self, plain: Json) -> Json:
        own = [] if plain is None else [plain]
        return merge([*(base.plain for base in self._bases), *own], self._schema)

    def _aliased(self, path: Path) -> Path:
        """Translate a path of attribute names to the names used in documents."""
        aliases = dict(zip(field_paths(self._binding.schema_by_name), field_paths(self._schema), strict=False))
        pattern: Path = ()
        names = []
        for name in path:
            pattern += (name if (*pattern, name) in aliases else "*",)
            names.append(aliases[pattern][-1] if pattern in aliases else name)
        return tuple(names)

    def _raw(self, plain: Json) -> Raw:
        return flatten(plain) if self._format is None else {b"": write_document(plain, self._format).encode()}

    def _read(self, raw: Raw) -> Model:
        return self._binding.read(raw, self._bases)

    def _read_back(self, plain: Json) -> Model | None:
        """Return the model that plain data would load as after being stored, or None if invalid."""
        try:
            return self._read(self._raw(plain))
        except ConfigInvalidError:
            return None

    def _without_supplied(self, plain: Json, stored: Json, named: Collection[Path] = ()) -> Json:
        """Keep the stored value (or absence) of each field for which the process gets the same value without it.

        With bases, or in a pydantic-settings model, this can be any field that is not named. Otherwise it applies to
        secrets and to scalars from a default factory. Constant defaults are then written, so that programs without the
        model can see them.
        """
        traits = self._binding.traits
        if any(is_settings(kind) and not getattr(kind, "__pydantic_custom_init__", True) for kind in traits.classes):
            raise ValueError(
                "pydantic-settings 2.6.0 ignores the environment when it validates a document, so secrets from the "
                "environment would be stored: upgrade it to 2.6.1 or later"
            )
        whole = self._read_back(plain)
        if whole is None:
            return plain
        wanted = self._binding.dump(whole)
        fields = field_paths(self._schema)
        secrets = self._binding.secrets()
        for path, value in _fields(plain, ()):
            rules = fields.get(path, {})
            is_computed = bool(rules) and "default" not in rules and isinstance(value, str | int | float)
            may_be_supplied = self._has_bases or traits.met_settings or is_computed or path in secrets
            is_named = any(path[: len(one)] == one[: len(path)] for one in named)
            if is_named or not may_be_supplied:
                continue
            is_constant = "default" in rules and rules["default"] == value
            for source in (stored,) if is_constant and not self._has_bases else (stored, None):
                shorter = with_field(plain, path, source)
                back = whole if shorter == plain else self._read_back(shorter)
                if back is not None and self._binding.dump(back) == wanted and self._raw(shorter):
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
            understood = self._binding.dump(self._read(replaced))
            own = self._binding.parse(replaced)
            foreign = self._binding.ignored_fields(own.plain, self._binding.merge(self._bases, own).plain)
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
        typos = unknown_fields(stored, shared_schema) if shared_schema else foreign
        if used := [".".join(path) for path in foreign if path not in typos]:
            raise ValueError(f"it would drop {', '.join(used)}, which another version of the program uses: {advice}")
        return plain


def _fields(plain: Json, path: Path) -> Iterator[tuple[Path, Json]]:
    """Yield the fields of nested dictionaries, parents before children."""
    for name, value in plain.items() if isinstance(plain, dict) else ():
        yield (*path, name), value
        yield from _fields(value, (*path, name))
