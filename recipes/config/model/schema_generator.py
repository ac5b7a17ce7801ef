"""Generates a model's JSON schema, with the marks that tools need to edit documents without the model."""

from __future__ import annotations

import sys
from collections.abc import Collection, Mapping
from functools import cached_property, partial
from typing import Any, cast

from pydantic.json_schema import GenerateJsonSchema, JsonSchemaValue
from pydantic_core import CoreSchema, core_schema

from recipes.config.documents.model_tree import is_settings
from recipes.config.json_schema.field_type import ACCEPTED_MARK, ALIASES_MARK, ANY_CASE_MARK, PARSED_MARK
from recipes.config.json_schema.schema import PRESETS_MARK
from recipes.config.json_schema.string_formats import FORMAT_MARK, SCHEMES_MARK
from recipes.config.model.input_fields import accepted_paths
from recipes.config.model.presets import WHOLE, describe_default, entry_digests

_APPLICATION_HOOK_MODULES = ("pydantic._internal._decorators_v1", "pydantic.main", "pydantic.type_adapter")
"""The modules of pydantic's wrappers for ``@validator`` and ``@root_validator``, and of its methods that parse."""


class LenientSchemaGenerator(GenerateJsonSchema):
    """Accepts any value for types that JSON Schema cannot describe, instead of raising."""

    met_settings = False
    met_factory = False
    met_parser = False
    """Whether a validator of the application sees a value before pydantic does."""
    met_validator = False
    """Whether any validator or constructor of the application can change a value."""

    _class_config: Mapping[str, Any] = {}
    """The configuration of the class that it is visiting."""

    @cached_property
    def classes(self) -> set[type]:
        """The models and dataclasses that it has visited."""
        return set()

    def generate_inner(self, schema: Any) -> JsonSchemaValue:
        self.met_parser |= _is_parser(schema)
        self.met_validator |= _is_validator(schema)
        if schema["type"] in ("model", "dataclass"):
            self.classes.add(schema["cls"])
        outer_config = self._class_config
        self._class_config = schema.get("config", outer_config)
        try:
            rules = super().generate_inner(schema)
        finally:
            self._class_config = outer_config
        if not _is_parser(schema) and not _converts_input(schema, outer_config):
            return rules
        # If the type has a shared definition, put the mark on that definition, so that it applies to all fields of this
        # type.
        if "ref" in schema and "$ref" in rules:
            definition = self.get_schema_from_definitions(rules["$ref"])
            if definition is not None:
                definition[PARSED_MARK] = True
                return rules
        return {**rules, PARSED_MARK: True}

    def default_schema(self, schema: core_schema.WithDefaultSchema) -> JsonSchemaValue:
        self.met_factory |= schema.get("default_factory") not in (None, list, dict, set)
        return super().default_schema(schema)

    def model_schema(self, schema: core_schema.ModelSchema) -> JsonSchemaValue:
        rules = super().model_schema(schema)
        if not is_settings(schema["cls"]):
            return rules
        self.met_settings = True
        return {**rules, ANY_CASE_MARK: True} if _ignores_case(schema["cls"], rules.get("properties", ())) else rules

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


class SharedSchemaGenerator(LenientSchemaGenerator):
    """Also marks presets. It calls default factories and validators.

    Args:
        declared: All models and dataclasses of the configuration.
    """

    def __init__(self, declared: Collection[type]) -> None:
        super().__init__()
        self._declared = declared

    def default_schema(self, schema: core_schema.WithDefaultSchema) -> JsonSchemaValue:
        rules = super().default_schema(schema)
        if rules.get("type") in ("string", "integer", "number", "boolean"):
            return rules
        factory: Any = schema.get("default_factory")
        try:
            default = schema.get("default") if factory is None else factory()
        except Exception:
            # The factory needs the other fields' values, or something that this process lacks. So the default is
            # unknown.
            return {**rules, PRESETS_MARK: [WHOLE]}
        description = describe_default(default, self._declared)
        if digests := entry_digests(default, self._declared):
            return {**rules, PRESETS_MARK: [description, {"entries": digests}]}
        return {**rules, PRESETS_MARK: [description]} if description else rules


def _is_parser(schema: Any) -> bool:
    if schema["type"] not in ("function-before", "function-wrap", "function-plain"):
        return False
    return _is_application_code(schema["function"]["function"])


def _is_validator(schema: Any) -> bool:
    if schema["type"].startswith("function-"):
        return _is_application_code(schema["function"]["function"])
    return _has_own_constructor(schema) or (bool(schema.get("post_init")) and _is_application_code(schema["cls"]))


def _has_own_constructor(schema: Any) -> bool:
    return bool(schema.get("custom_init")) and _is_application_code(schema["cls"].__init__)


def _converts_input(schema: Any, config: Mapping[str, Any]) -> bool:
    """Return whether a hook or an option, other than a validator, accepts input that the JSON schema does not."""
    match schema["type"]:
        case "enum":
            return _is_application_code(schema["cls"]._missing_)
        case "model":
            return _has_own_constructor(schema)
        case "tagged-union":
            return callable(schema["discriminator"])
        case "default":
            return schema.get("on_error") in ("omit", "default")
        case "str":
            strips = schema.get("strip_whitespace", config.get("str_strip_whitespace"))
            is_constrained = "pattern" in schema or "max_length" in schema
            takes_numbers = schema.get("coerce_numbers_to_str", config.get("coerce_numbers_to_str"))
            return bool(takes_numbers or (strips and is_constrained))
    return False


def _is_application_code(function: object) -> bool:
    if isinstance(function, partial):
        function = function.func
    module = getattr(function, "__module__", None) or ""
    if module in _APPLICATION_HOOK_MODULES:
        return True
    return module != "enum" and not module.startswith(("pydantic.", "pydantic_settings.", "recipes.config."))


def _ignores_case(settings: type, names: Collection[str]) -> bool:
    """Ask pydantic-settings whether a model reads names in another case, which depends on its version too."""
    swapped = dict.fromkeys(name.swapcase() for name in names)
    source = sys.modules["pydantic_settings"].InitSettingsSource(settings, dict(swapped))
    return bool(source.init_kwargs != swapped)


def _with_schemes(rules: JsonSchemaValue, schemes: list[str] | None) -> JsonSchemaValue:
    return {**rules, SCHEMES_MARK: list(schemes)} if schemes else rules


def _with_aliases(
    group: JsonSchemaValue, fields: Mapping[str, Mapping[str, Any]], config: Mapping[str, Any]
) -> JsonSchemaValue:
    """Add to each aliased field of a schema the other paths that a document may use for it."""
    properties = group.get("properties", {})
    for name, rules in fields.items():
        if not rules.get("validation_alias"):
            continue
        known, accepted = (
            [["*" if isinstance(step, int) else step for step in path] for path in accepted_paths(name, rules, options)]
            for options in ({"validate_by_name": True}, config)
        )
        listed = next((path for path in known if len(path) == 1 and path[0] in properties), None)
        if listed is not None and (others := [path for path in known if path != listed]):
            properties[listed[0]] = {**properties[listed[0]], ALIASES_MARK: others, ACCEPTED_MARK: accepted}
    return group
