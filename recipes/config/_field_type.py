"""What a JSON schema says about one place in a document: its variants, and the names that they read. No I/O."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import NamedTuple

from recipes.client.types import Json
from recipes.config.document import Path
from recipes.config.field_names import field_at, has_field
from recipes.config.rollout import decode_paths
from recipes.config.schema import DEPTH_MAX, Schema, _list, _object, problems
from recipes.config.secret_fields import ALIASES_MARK

ACCEPTED_MARK = "x-accepted-paths"
"""Lists the paths at which a model looks for an aliased field, in the order in which it tries them."""

RAW_INPUT_MARK = "x-raw-input"
"""Marks a value that a function of the application sees before pydantic does. It may read undeclared names."""


class Field(NamedTuple):
    """A declared field: its name in the schema, the paths at which the model looks for it, and its schema."""

    name: str
    paths: tuple[Path, ...]
    rules: Json

    def path_in(self, group: Json) -> Path | None:
        """Return the path from which the model reads this field, or None if the group does not set it."""
        return next((path for path in self.paths if has_field(group, path)), None)


@dataclass(frozen=True, eq=False)
class _Variant:
    """One branch of a union, or the only type of a field."""

    rules: Schema

    @property
    def is_model(self) -> bool:
        return "properties" in self.rules

    @property
    def is_group(self) -> bool:
        return self.rules.get("type", "object") == "object"

    @cached_property
    def fields(self) -> list[Field]:
        fields = []
        for name, rules in _object(self.rules.get("properties")).items():
            marks = _object(rules)
            # A schema of 0.8.0 lists only the aliases, without their order.
            paths = decode_paths(marks.get(ACCEPTED_MARK)) or ((name,), *decode_paths(marks.get(ALIASES_MARK)))
            fields.append(Field(name, paths, rules))
        return fields

    @cached_property
    def declared(self) -> dict[str, list[Json]]:
        """The schemas of each name that a field reads. The outer name of an ``AliasPath`` may hold anything."""
        declared: dict[str, list[Json]] = {}
        for field in self.fields:
            for name, *inner in field.paths:
                declared.setdefault(name, []).append({} if inner else field.rules)
        return declared

    def rules_of(self, name: str) -> list[Json]:
        """Return the schemas of a field or an entry. There are none if this variant ignores or forbids the name."""
        if name in self.declared:
            return self.declared[name]
        others = self.rules.get("additionalProperties", not self.is_model)
        return list(_object(self.rules.get("patternProperties")).values()) or ([] if others is False else [others])

    def rules_of_item(self, index: int) -> Json:
        fixed = _list(self.rules.get("prefixItems"))
        return fixed[index] if index < len(fixed) else self.rules.get("items")


@dataclass(frozen=True)
class FieldType:
    """The types that a value may have.

    Attributes:
        definitions: The schema's ``$defs``.
        variants: The branches of a union, or else the only type.
        discriminators: The names of the fields that alone choose the variant, if the union declares any.
        is_raw: Whether a function of the application sees the value, or one around it, before pydantic does.
    """

    definitions: dict[str, Json]
    variants: Sequence[_Variant] = ()
    discriminators: Sequence[Json] = ()
    is_raw: bool = False

    @classmethod
    def of(cls, schema: Schema) -> FieldType:
        """Return the type of a whole document."""
        return cls(_object(schema.get("$defs")))._inner([dict(schema)])

    def field(self, name: str) -> FieldType:
        """Return the type of a field, or of a mapping's entry."""
        return self._inner([rules for group in self._groups for rules in group.rules_of(name)])

    def item(self, index: int) -> FieldType:
        """Return the type of a list's item."""
        lists = [one for one in self.variants if one.rules.get("type", "array") == "array"]
        return self._inner([one.rules_of_item(index) for one in lists])

    def reads(self, name: str) -> bool:
        """Return whether the schema gives a name of this group a meaning, or does not describe the group."""
        return not self._groups or any(group.rules_of(name) for group in self._groups)

    def synonyms(self) -> Iterator[tuple[Field, list[Path]]]:
        """Yield each field that has several paths, with those of them that no other field reads."""
        fields = {field.paths: field for group in self._groups for field in group.fields}
        for paths, field in fields.items():
            if len(paths) > 1:
                shared = {path for others in fields if others != paths for path in others}
                yield field, [path for path in paths if path not in shared]

    def is_extra(self, name: str) -> bool:
        """Return whether this group is a model that does not declare a name."""
        return bool(self._groups) and all(one.is_model and name not in one.declared for one in self._groups)

    def groups_in(self, plain: Json, path: Path = ()) -> Iterator[tuple[Path, dict[str, Json], FieldType]]:
        """Yield each group in a value of this type, with its path and the variants that it chooses."""
        if isinstance(plain, list):
            for index, item in enumerate(plain):
                yield from self.item(index).groups_in(item, (*path, str(index)))
        elif isinstance(plain, dict):
            kind = self.narrowed(plain)
            yield path, plain, kind
            for name, value in plain.items():
                yield from kind.field(name).groups_in(value, (*path, name))

    def attribute_names(self, group: dict[str, Json]) -> dict[str, str]:
        """Map each name that the model does not accept for an aliased field to its main name, if the field is unset."""
        names = {}
        for field in (field for variant in self._groups for field in variant.fields):
            for name, *inner in decode_paths(_object(field.rules).get(ALIASES_MARK)):
                is_declared = any(name in variant.declared for variant in self._groups)
                if not inner and not is_declared and field.path_in(group) is None:
                    names[name] = field.name
        return names

    def shadowed_names(self, group: dict[str, Json]) -> Iterator[tuple[str, Path]]:
        """Yield each name in a group whose field the model reads from another path, with that path."""
        found = [(field, path) for one in self._groups for field in one.fields if (path := field.path_in(group))]
        unread = group.keys() - {path[0] for _, path in found}
        for field, path in found:
            marks = _object(field.rules)
            if ACCEPTED_MARK in marks:  # A schema of 0.8.0 does not say which name the model tries first.
                spellings = ((field.name,), *decode_paths(marks.get(ALIASES_MARK)))
                yield from ((name, path) for name, *inner in spellings if name in unread and not inner)

    # unions

    def narrowed(self, group: dict[str, Json]) -> FieldType:
        """Return the type without the variants that a group's tags rule out, unless they rule out all."""
        return replace(self, variants=self._matching_tags(group) or self.variants)

    def are_different_variants(self, weak: dict[str, Json], strong: dict[str, Json]) -> bool:
        """Return whether two partial groups cannot belong to the same variant of a union."""
        if len(self._groups) < 2:
            return False
        if not self._matching_tags(weak):
            # This may be a typo, which the model must get to reject, unless the stronger group overrides the tag.
            weak = {name: value for name, value in weak.items() if name in strong}
        return not set(self._chosen_by(weak)) & set(self._chosen_by(strong))

    def tags_allow(self, weak: dict[str, Json], strong: dict[str, Json]) -> bool:
        """Return whether the tags of the stronger group, if it has any, allow the variant of the weaker one."""
        return bool(set(self._chosen_by(weak)) & set(self._matching_tags(strong)))

    def shared_fields(self, weak: dict[str, Json], strong: dict[str, Json]) -> dict[Path, bool]:
        """Map each field that only the weaker group sets to whether the stronger group's variant requires it.

        An optional field is listed only if both variants declare it alike, as they do with a common base class.
        """
        weak_fields = [field for variant in self._chosen_by(weak) for field in variant.fields]
        shared: dict[Path, bool] = {}
        for variant in self._chosen_by(strong):
            for field in variant.fields:
                if (path := field.path_in(weak)) is None:
                    continue
                value = field_at(weak, path)
                own_value = field_at(strong, path) if has_field(strong, path) else None
                if isinstance(value, dict) and isinstance(own_value, dict):
                    nested = self._inner([field.rules]).shared_fields(value, own_value)
                    shared |= {(*path, *inner): is_required for inner, is_required in nested.items()}
                elif field.path_in(strong) is None and self._literals_allow(field, value):
                    is_required = field.name in _list(variant.rules.get("required"))
                    if is_required or field in weak_fields:
                        shared[path] = is_required
        return shared

    def _literals_allow(self, field: Field, value: Json) -> bool:
        allowed = self._literals(field)
        return not allowed or str(value) in allowed

    def _chosen_by(self, group: dict[str, Json]) -> list[_Variant]:
        """Return the variants that a group may mean. Without a discriminator, its names count as well as its tags."""
        variants = self._matching_tags(group)
        if self.discriminators:
            return variants
        known = {one: {name for name in group if self._fits(one, name, group[name])} for one in variants}
        return [one for one in variants if not any(known[one] < names for names in known.values())]

    def _fits(self, variant: _Variant, name: str, value: Json) -> bool:
        if variant.is_model:
            return name in variant.declared
        # A nested group may be partial, so it cannot be validated.
        entry: Schema = {"anyOf": variant.rules_of(name), "$defs": self.definitions}
        return isinstance(value, dict) or not problems(value, entry)

    def _matching_tags(self, group: dict[str, Json]) -> list[_Variant]:
        """Return the variants that allow a group's tags. A tag is a field whose literals differ between variants."""
        if len(self._groups) < 2:
            return self._groups
        literals: dict[Path, dict[_Variant, frozenset[str]]] = {}
        for variant in self._groups:
            for field in variant.fields:
                may_be_tag = not self.discriminators or field.name in self.discriminators
                if may_be_tag and (path := field.path_in(group)) and (allowed := self._literals(field)):
                    literals.setdefault(path, {})[variant] = allowed
        ruled_out: set[_Variant] = set()
        for path, by_variant in literals.items():
            if len(set(by_variant.values())) > 1:
                ruled_out.update(one for one in by_variant if str(field_at(group, path)) not in by_variant[one])
        return [one for one in self._groups if one not in ruled_out]

    def _literals(self, field: Field) -> frozenset[str]:
        """Return the values that a field allows, as text, or none if they cannot be listed."""
        branches = [one.rules for one in self._inner([field.rules]).variants]
        allowed = [[rules["const"]] if "const" in rules else _list(rules.get("enum")) for rules in branches]
        return frozenset(str(value) for values in allowed for value in values) if all(allowed) else frozenset()

    @cached_property
    def _groups(self) -> list[_Variant]:
        return [one for one in self.variants if one.is_group]

    # references

    def _inner(self, schemas: Sequence[Json]) -> FieldType:
        reached = [rules for schema in schemas for rules in self._reachable(_object(schema), 0)]
        return FieldType(
            self.definitions,
            [_Variant(rules) for rules in reached if not self._branches(rules)],
            discriminators=[name for one in reached if (name := _object(one.get("discriminator")).get("propertyName"))],
            is_raw=self.is_raw or any(RAW_INPUT_MARK in rules for rules in reached),
        )

    def _reachable(self, rules: Schema, depth: int) -> Iterator[Schema]:
        yield rules
        for branch in self._branches(rules) if depth < DEPTH_MAX else ():
            yield from self._reachable(_object(branch), depth + 1)

    def _branches(self, rules: Schema) -> list[Json]:
        if isinstance(reference := rules.get("$ref"), str):
            return [self.definitions.get(reference.rpartition("/")[2])]
        return [branch for keyword in ("anyOf", "oneOf", "allOf") for branch in _list(rules.get(keyword))]
