"""Documents and keys as instances of the application's model, and back.

The model is a pydantic model or a dataclass. Its JSON schema says which fields are secrets: those of type
``pydantic.SecretStr``, and any other marked ``Field(json_schema_extra={"writeOnly": True})``.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from functools import cached_property
from typing import Generic, TypeVar, cast

import pydantic
from pydantic.json_schema import GenerateJsonSchema, JsonSchemaValue
from pydantic_core import CoreSchema

from kvserver.textfile import decode_text
from recipes._base.models import changed_fields
from recipes.client.types import Json
from recipes.config.document import (
    DocumentFormat,
    Path,
    Raw,
    check_json_text,
    flatten,
    nest,
    read_document,
    write_document,
)
from recipes.config.schema import as_meant, unknown_fields
from recipes.config.syntax import json_mistake
from recipes.errors import ConfigInvalidError

Model = TypeVar("Model")


class Binding(Generic[Model]):
    """Reads and writes one model.

    Args:
        key: The configuration's key, for messages.
        model: A pydantic model or a dataclass.
        format: How the document is written; None for a tree of keys.
    """

    def __init__(self, key: str, model: type[Model], format: DocumentFormat | None) -> None:
        self._key = key
        self._format = format
        self._adapter: pydantic.TypeAdapter[Model] = pydantic.TypeAdapter(model)
        self._name = getattr(model, "__name__", str(model))

    def read(self, raw: Mapping[bytes, bytes]) -> Model:
        """Return the validated configuration.

        Raises:
            ConfigInvalidError: the document does not parse or validate; the error has places and reasons, no values.
        """
        try:
            if self._format is None:
                return self._adapter.validate_strings(nest(raw))
            text = decode_text(raw[b""])
            if self._format == "json":
                check_json_text(text)
                return self._adapter.validate_json(text)
            return self._validated(read_document(text, self._format))
        except pydantic.ValidationError as error:
            reason = "; ".join(
                f"{'.'.join(map(str, line['loc'])) or 'document'}: {line['msg']}"
                for line in error.errors(include_url=False, include_input=False, include_context=False)
            )
            if self._format == "json" and error.errors()[0]["type"] == "json_invalid":
                reason = json_mistake(text) or reason
        except (ValueError, TypeError) as error:
            reason = str(error)
        except Exception as error:  # a validator of the application's failed in its own way
            reason = f"{type(error).__name__}: {error}"
        raise ConfigInvalidError(f"{self._key} is no valid {self._name}: {reason}", reason=reason)

    def unknown_fields(self, raw: Mapping[bytes, bytes]) -> dict[str, str]:
        """Return the fields of a valid document that have no effect, each with the name that was probably meant, or "".

        The schema knows a field by one name only, and models may take several. So each field is left out once, to see
        whether that makes a difference.
        """
        plain = nest(raw) if self._format is None else read_document(decode_text(raw[b""]), self._format)
        return {
            ".".join(path): meant
            for path, meant in unknown_fields(plain, self._schema).items()
            if self._is_the_same(plain, _without(plain, path))
        }

    def _is_the_same(self, valid: Json, changed: Json) -> bool:
        """Return whether changed data make the same configuration as valid ones."""
        try:
            return self._validated(valid) == self._validated(changed)
        except Exception:  # whatever an application's validator raises: without the field the data are not valid
            return False

    def _validated(self, plain: Json) -> Model:
        if self._format is None:
            return self._adapter.validate_strings(plain)
        if self._format == "json":
            return self._adapter.validate_json(json.dumps(plain))
        return self._adapter.validate_python(as_meant(plain, self._schema))

    def write(self, value: Model) -> str:
        """Return a configuration as a document, after checking that it is read back as it is; for a tree as JSON.

        Raises:
            ConfigInvalidError: it does not fit the model, cannot be written, or would come back changed.
        """
        try:
            plain = _revealed(
                cast(Json, self._adapter.dump_python(value, mode="json", by_alias=True, warnings=False)),
                self._adapter.dump_python(value, by_alias=True, warnings=False),
            )
            document = write_document(plain, self._format or "json")
            raw = flatten(plain) if self._format is None else {b"": document.encode()}
        except (ValueError, TypeError) as error:
            raise ConfigInvalidError(f"{self._key} cannot be written: {error}", reason=str(error)) from None
        if changed := changed_fields(value, self.read(raw), excluded=True):
            reason = (
                f"{', '.join(changed)} would not be read back as given: a field needs the same name for reading and "
                "writing (alias=), no exclude=, and validators that leave a valid value as it is"
            )
            if self._format in (None, "toml"):
                reason += "; TOML and trees of keys cannot say None"
            raise ConfigInvalidError(f"{self._key} cannot be written: {reason}", reason=reason)
        return document

    @cached_property
    def _schema(self) -> dict[str, Json]:
        return self.schema()

    def schema(self) -> dict[str, Json]:
        """Return the model's JSON schema."""
        return cast("dict[str, Json]", self._adapter.json_schema(by_alias=True, schema_generator=_Lenient))

    def secrets(self) -> tuple[Path, ...]:
        """Return where the model has secrets."""
        schema = self.schema()
        definitions = schema.get("$defs")
        found = _Secrets(definitions if isinstance(definitions, dict) else {})
        found.visit(schema, (), ())
        if found.recursive:
            return tuple(sorted({("**", path[-1]) for path in found.paths}))
        return tuple(sorted(found.paths))


def raw_of(document: str, format: DocumentFormat | None) -> Raw:
    """Return a document as it is stored; without a format, as a tree of keys.

    Raises:
        ValueError: the document is not written in its format.
    """
    if format is None:
        return flatten(read_document(document, "json"))
    return {b"": document.encode()}


def _revealed(shown: Json, real: object) -> Json:
    """Return a dump with its secrets: pydantic writes asterisks for them."""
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


def _without(plain: Json, path: Path) -> Json:
    """Return data without one field."""
    name, *inner = path
    if isinstance(plain, list):
        return [_without(item, tuple(inner)) if str(place) == name else item for place, item in enumerate(plain)]
    if not isinstance(plain, dict):
        return plain
    if not inner:
        return {key: value for key, value in plain.items() if key != name}
    return {key: _without(value, tuple(inner)) if key == name else value for key, value in plain.items()}


class _Lenient(GenerateJsonSchema):
    """Leaves types open that JSON schema cannot describe, instead of failing."""

    def handle_invalid_for_json_schema(self, schema: CoreSchema, error_info: str) -> JsonSchemaValue:
        return {}


class _Secrets:
    """Walks a JSON schema and collects the places of secrets."""

    def __init__(self, definitions: Mapping[str, Json]) -> None:
        self._definitions = definitions
        self.paths: set[Path] = set()
        self.recursive = False

    def visit(self, schema: Json, path: Path, inside: tuple[str, ...]) -> None:
        if not isinstance(schema, dict):
            return
        if schema.get("writeOnly") is True and path:
            self.paths.add(path)
            return
        reference = schema.get("$ref")
        if isinstance(reference, str):
            name = reference.rpartition("/")[2]
            if name in inside:
                self.recursive = True
            else:
                self.visit(self._definitions.get(name), path, (*inside, name))
        for name in ("anyOf", "allOf", "oneOf", "prefixItems"):
            choices = schema.get(name)
            for choice in choices if isinstance(choices, list) else ():
                self.visit(choice, (*path, "*") if name == "prefixItems" else path, inside)
        for name in ("items", "additionalProperties"):
            self.visit(schema.get(name), (*path, "*"), inside)
        properties = schema.get("properties")
        for name, inner in properties.items() if isinstance(properties, dict) else ():
            self.visit(inner, (*path, name), inside)
