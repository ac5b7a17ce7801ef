"""Generates a model's JSON schema, with the marks that tools need to edit documents without the model."""

from __future__ import annotations

import sys
from collections.abc import Collection, Mapping
from functools import cached_property
from typing import Any, cast

from pydantic.json_schema import GenerateJsonSchema, JsonSchemaValue
from pydantic_core import CoreSchema, core_schema

from recipes.config._field_type import ACCEPTED_MARK, RAW_INPUT_MARK
from recipes.config.presets import WHOLE, describe_default
from recipes.config.schema import PARSED_MARK, PRESETS_MARK
from recipes.config.secret_fields import ALIASES_MARK
from recipes.config.string_formats import FORMAT_MARK, SCHEMES_MARK


def is_settings(kind: type) -> bool:
    """Return whether a class is a pydantic-settings model, without importing that optional package."""
    module = sys.modules.get("pydantic_settings")
    return module is not None and issubclass(kind, module.BaseSettings)


class LenientSchemaGenerator(GenerateJsonSchema):
    """Accepts any value for types that JSON Schema cannot describe, instead of raising."""

    met_settings = False
    met_factory = False
    met_parser = False
    """Whether a validator of the application sees a value before pydantic does."""

    _class_config: Mapping[str, Any] = {}
    """The configuration of the class that it is visiting."""

    @cached_property
    def classes(self) -> set[type]:
        """The models and dataclasses that it has visited."""
        return set()

    def generate_inner(self, schema: Any) -> JsonSchemaValue:
        self.met_parser |= _is_parser(schema)
        if schema["type"] in ("model", "dataclass"):
            self.classes.add(schema["cls"])
        outer_config = self._class_config
        self._class_config = schema.get("config", outer_config)
        try:
            return super().generate_inner(schema)
        finally:
            self._class_config = outer_config

    def default_schema(self, schema: core_schema.WithDefaultSchema) -> JsonSchemaValue:
        self.met_factory |= schema.get("default_factory") not in (None, list, dict, set)
        return super().default_schema(schema)

    def model_schema(self, schema: core_schema.ModelSchema) -> JsonSchemaValue:
        self.met_settings |= is_settings(schema["cls"])
        return super().model_schema(schema)

    def bytes_schema(self, schema: core_schema.BytesSchema) -> JsonSchemaValue:
        rules = super().bytes_schema(schema)
        encoding = {"base64": "base64", "hex": "base16"}.get(self._class_config.get("val_json_bytes", ""))
        return {**rules, "contentEncoding": encoding} if encoding else rules

    def decimal_schema(self, schema: core_schema.DecimalSchema) -> JsonSchemaValue:
        rules = super().decimal_schema(schema)
        for choice in rules.get("anyOf", [rules]):
            if choice.get("type") == "string":
                choice[FORMAT_MARK] = "decimal"
        return rules

    def datetime_schema(self, schema: core_schema.DatetimeSchema) -> JsonSchemaValue:
        rules = super().datetime_schema(schema)
        return {**rules, FORMAT_MARK: "aware-date-time"} if schema.get("tz_constraint") == "aware" else rules

    def url_schema(self, schema: core_schema.UrlSchema) -> JsonSchemaValue:
        return _with_schemes(super().url_schema(schema), schema.get("allowed_schemes"))

    def multi_host_url_schema(self, schema: core_schema.MultiHostUrlSchema) -> JsonSchemaValue:
        return _with_schemes(super().multi_host_url_schema(schema), schema.get("allowed_schemes"))

    def model_fields_schema(self, schema: core_schema.ModelFieldsSchema) -> JsonSchemaValue:
        return _with_aliases(super().model_fields_schema(schema), schema["fields"], self._class_config)

    def typed_dict_schema(self, schema: core_schema.TypedDictSchema) -> JsonSchemaValue:
        return _with_aliases(super().typed_dict_schema(schema), schema["fields"], self._class_config)

    def dataclass_args_schema(self, schema: core_schema.DataclassArgsSchema) -> JsonSchemaValue:
        fields = {one["name"]: one for one in schema["fields"]}
        return _with_aliases(super().dataclass_args_schema(schema), fields, self._class_config)

    def json_or_python_schema(self, schema: core_schema.JsonOrPythonSchema) -> JsonSchemaValue:
        rules = super().json_or_python_schema(schema)
        # Unlike SecretStr, the generic pydantic.Secret leaves no mark in a schema; only its validator identifies it.
        validator = cast("dict[str, Any]", schema["python_schema"]).get("function", {}).get("function")
        is_secret = getattr(validator, "__qualname__", "").startswith("Secret.")
        return {**rules, "writeOnly": True} if is_secret else rules

    def handle_invalid_for_json_schema(self, schema: CoreSchema, error_info: str) -> JsonSchemaValue:
        return {}


class RawInputSchemaGenerator(LenientSchemaGenerator):
    """Also marks the values that a function of the application sees before pydantic does."""

    def function_before_schema(self, schema: core_schema.BeforeValidatorFunctionSchema) -> JsonSchemaValue:
        return _marked_raw(super().function_before_schema(schema), _is_parser(schema))

    def function_wrap_schema(self, schema: core_schema.WrapValidatorFunctionSchema) -> JsonSchemaValue:
        return _marked_raw(super().function_wrap_schema(schema), _is_parser(schema))

    def tagged_union_schema(self, schema: core_schema.TaggedUnionSchema) -> JsonSchemaValue:
        return _marked_raw(super().tagged_union_schema(schema), callable(schema["discriminator"]))


def _marked_raw(rules: JsonSchemaValue, is_raw: bool) -> JsonSchemaValue:
    return {**rules, RAW_INPUT_MARK: True} if is_raw else rules


class SharedSchemaGenerator(LenientSchemaGenerator):
    """Also marks presets and parsed fields. It calls default factories and validators.

    Args:
        declared: All models and dataclasses of the configuration.
    """

    def __init__(self, declared: Collection[type]) -> None:
        super().__init__()
        self._declared = declared

    def generate_inner(self, schema: Any) -> JsonSchemaValue:
        rules = super().generate_inner(schema)
        is_field_parser = _is_parser(schema) and "ref" not in schema and "properties" not in rules
        return {**rules, PARSED_MARK: True} if is_field_parser else rules

    def default_schema(self, schema: core_schema.WithDefaultSchema) -> JsonSchemaValue:
        rules = super().default_schema(schema)
        if rules.get("type") in ("string", "integer", "number", "boolean"):
            return rules
        factory: Any = schema.get("default_factory")
        try:
            default = schema.get("default") if factory is None else factory()
        except Exception:  # it needs the other fields, or something that this process lacks
            return {**rules, PRESETS_MARK: [WHOLE]}
        description = describe_default(default, self._declared)
        return {**rules, PRESETS_MARK: [description]} if description else rules


def _is_parser(schema: Any) -> bool:
    if schema["type"] not in ("function-before", "function-wrap", "function-plain"):
        return False
    module = getattr(schema["function"]["function"], "__module__", None) or ""
    return not module.startswith(("pydantic.", "recipes.config."))


def _with_schemes(rules: JsonSchemaValue, schemes: list[str] | None) -> JsonSchemaValue:
    return {**rules, SCHEMES_MARK: list(schemes)} if schemes else rules


def _with_aliases(
    group: JsonSchemaValue, fields: Mapping[str, Mapping[str, Any]], config: Mapping[str, Any]
) -> JsonSchemaValue:
    """Add to each aliased field of a schema the other paths that a document may use for it."""
    properties = group.get("properties", {})
    for name, rules in fields.items():
        alias = rules.get("validation_alias")
        if not alias:
            continue
        if isinstance(alias, str):
            choices = [[alias]]
        elif isinstance(alias[0], list):  # AliasChoices
            choices = alias
        else:  # AliasPath
            choices = [alias]
        paths = [["*" if isinstance(step, int) else step for step in path] for path in (*choices, [name])]
        listed = next((path for path in paths if len(path) == 1 and path[0] in properties), None)
        if listed is not None and (others := [path for path in paths if path != listed]):
            accepted = paths[:-1] if config.get("validate_by_alias", True) else []
            if config.get("validate_by_name") or config.get("populate_by_name"):
                accepted.append([name])
            properties[listed[0]] = {**properties[listed[0]], ALIASES_MARK: others, ACCEPTED_MARK: accepted}
    return group
