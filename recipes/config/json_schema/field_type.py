"""The one walker of JSON schemas: what a schema says about one place in a document. No I/O.

Validation, the search for unknown fields and secrets, YAML coercion and the merging of bases all step through a schema
with :class:`FieldType`. No other code resolves a reference or a union.
"""

from __future__ import annotations

import difflib
from bisect import bisect
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from dataclasses import field as dataclass_field
from functools import cached_property
from typing import NamedTuple

from recipes.client.types import Json
from recipes.config.documents.document import Path, field_at, has_field
from recipes.config.documents.rollout import decode_paths
from recipes.config.json_schema.string_formats import format_problem, has_type, value_problem

Schema = Mapping[str, Json]

DEPTH_MAX = 50
"""Maximum nesting depth. Deeper parts of a document are not checked."""

_COMPARED_NAMES_MAX = 64
_NEIGHBOURS = 3
"""In a large model, an unknown name is compared only with this many neighbours in sort order.

That limit keeps the total time linear.
"""

ALIASES_MARK = "x-aliases"
"""Lists the other paths that a field has. JSON Schema names only one."""

ACCEPTED_MARK = "x-accepted-paths"
"""Lists the paths at which a model looks for an aliased field, in the order in which it tries them."""

ANY_CASE_MARK = "x-any-case"
"""Marks a model that reads the names of its fields in any case."""

PARSED_MARK = "x-parsed"
"""Marks a value that the application's code sees before pydantic does. Schema errors within it are only warnings."""

REQUIRED_MARK = "x-required"
"""Lists the fields without a default, in place of ``required``, if a base or the environment may supply them."""

STANDARD_FORMATS_MARK = "x-standard-formats"
"""Marks the schema of a model without parsers of its own, which might accept a duration such as ``5m``."""


class Finding(NamedTuple):
    """A rule that a value breaks. It is not certain if the application's code may convert the value first."""

    path: Path
    text: str
    is_certain: bool

    def __str__(self) -> str:
        return f"{'.'.join(self.path) or 'document'}: {self.text}"


class Field(NamedTuple):
    """A declared field: its name in the schema, the paths at which the model looks for it, and its schema."""

    name: str
    paths: tuple[Path, ...]
    rules: Json
    ignores_case: bool = False

    def spellings_in(self, *groups: Json) -> list[Path]:
        """Return the paths of this field as these groups spell them, in the order in which the model tries them."""
        if not self.ignores_case:
            return list(self.paths)
        names = [name for group in groups for name in as_object(group)]
        stored = [(name, *path[1:]) for path in self.paths for name in names if name.lower() == path[0].lower()]
        return list(dict.fromkeys((*stored, *self.paths)))

    def path_in(self, group: Json) -> Path | None:
        """Return the path from which the model reads this field, or None if the group does not set it."""
        return next((path for path in self.spellings_in(group) if has_field(group, path)), None)


@dataclass(frozen=True, eq=False)
class _Variant:
    """One branch of a union, or the only type of a field.

    Attributes:
        rules: Its schema.
        via: The references and unions that lead to it, which may have marks too.
        is_below_parser: Whether the application's code sees a value around it first.
    """

    rules: Schema
    via: tuple[Schema, ...] = ()
    is_below_parser: bool = False

    def has_mark(self, mark: str) -> bool:
        return self.rules.get(mark) is True or any(rules.get(mark) is True for rules in self.via)

    @property
    def is_raw(self) -> bool:
        return self.is_below_parser or self.has_mark(PARSED_MARK)

    @property
    def is_model(self) -> bool:
        return "properties" in self.rules

    @property
    def is_group(self) -> bool:
        return self.rules.get("type", "object") == "object"

    @property
    def allows_other_names(self) -> bool:
        """Whether a group may have names that are not declared, as in a mapping or an untyped field."""
        return bool(self.rules.get("additionalProperties")) if self.is_model else "enum" not in self.rules

    @cached_property
    def properties(self) -> dict[str, Json]:
        return as_object(self.rules.get("properties"))

    @property
    def required(self) -> list[Json]:
        return as_list(self.rules.get("required", self.rules.get(REQUIRED_MARK)))

    @cached_property
    def fields(self) -> list[Field]:
        fields = []
        for name, rules in self.properties.items():
            marks = as_object(rules)
            # Fall back to the list of aliases, because an older schema does not store the accepted paths or their
            # order.
            paths = decode_paths(marks.get(ACCEPTED_MARK)) or ((name,), *decode_paths(marks.get(ALIASES_MARK)))
            fields.append(Field(name, paths, rules, ANY_CASE_MARK in self.rules))
        return fields

    @cached_property
    def _declared(self) -> dict[str, list[Json]]:
        """The schemas of each name that a field reads. The outer name of an ``AliasPath`` may hold anything."""
        declared: dict[str, list[Json]] = {}
        for field in self.fields:
            for name, *inner in field.paths:
                declared.setdefault(self._folded(name), []).append({} if inner else field.rules)
        return declared

    def _folded(self, name: str) -> str:
        return name.lower() if ANY_CASE_MARK in self.rules else name

    def declares(self, name: str) -> bool:
        return self._folded(name) in self._declared

    def rules_of(self, name: str) -> list[Json]:
        """Return the schemas of a field or an entry. There are none if this variant ignores or forbids the name."""
        if self.declares(name):
            return self._declared[self._folded(name)]
        others = self.rules.get("additionalProperties", not self.is_model)
        return list(as_object(self.rules.get("patternProperties")).values()) or ([] if others is False else [others])

    def rules_of_main_name(self, name: str) -> Json:
        return self.properties.get(name, self.rules.get("additionalProperties"))

    def rules_of_item(self, index: int) -> Json:
        fixed = as_list(self.rules.get("prefixItems"))
        return fixed[index] if index < len(fixed) else self.rules.get("items")

    def members(self) -> list[Json]:
        """Return the schemas of the items of a list, or of the entries of a mapping."""
        members = [self.rules.get("items"), self.rules.get("additionalProperties")]
        members += [*as_list(self.rules.get("prefixItems")), *as_object(self.rules.get("patternProperties")).values()]
        return [one for one in members if isinstance(one, dict)]


@dataclass(frozen=True)
class FieldType:
    """The types that a value may have.

    Attributes:
        root: The schema of the whole document.
        variants: The branches of a union, or else the only type.
        discriminators: The names of the fields that alone choose the variant, if the union declares any.
    """

    root: Schema
    variants: Sequence[_Variant] = ()
    discriminators: Sequence[Json] = ()

    # This caches the types of declared fields. Those of a mapping's entries are not cached, because their names are
    # unbounded.
    _field_types: dict[tuple[str, bool], FieldType] = dataclass_field(
        default_factory=dict, init=False, repr=False, compare=False
    )

    @classmethod
    def of(cls, schema: Schema) -> FieldType:
        """Return the type of a whole document."""
        if isinstance(schema, FrozenSchema):
            return schema.root_type
        return cls(schema).inner([dict(schema)])

    def field(self, name: str, *, by_alias: bool = True) -> FieldType:
        """Return the type of a field or of a mapping's entry. Without ``by_alias``, only a main name has a type."""
        if (kind := self._field_types.get((name, by_alias))) is not None:
            return kind
        if by_alias:
            kind = self.inner([rules for group in self._groups for rules in group.rules_of(name)])
        else:
            groups = [one for one in self._groups if name in one.properties or one.allows_other_names]
            kind = self.inner([group.rules_of_main_name(name) for group in groups])
        if name in self._main_names:
            self._field_types[name, by_alias] = kind
        return kind

    def item(self, index: int) -> FieldType:
        """Return the type of a list's item."""
        lists = [one for one in self.variants if one.rules.get("type", "array") == "array"]
        return self.inner([one.rules_of_item(index) for one in lists])

    def at(self, path: Path) -> FieldType:
        """Return the type of a value inside this one."""
        kind = self
        for name in path:
            is_index = name.isdecimal() and any("items" in one or "prefixItems" in one for one in kind.rules)
            kind = kind.item(int(name)) if is_index else kind.field(name)
        return kind

    @property
    def rules(self) -> list[Schema]:
        """The schemas of the variants, except those that allow anything."""
        return [one.rules for one in self.variants if one.rules]

    @cached_property
    def is_raw(self) -> bool:
        """Whether the application's code sees the value, or one around it, before pydantic does."""
        return any(one.is_raw for one in self.variants)

    def has_mark(self, mark: str) -> bool:
        """Return whether any variant has a keyword with the value true."""
        return any(one.has_mark(mark) for one in self.variants)

    # Resolving field names and aliases

    def reads(self, name: str) -> bool:
        """Return whether the model may read this name in the group. True if the schema does not describe the group."""
        return not self._groups or any(group.rules_of(name) for group in self._groups)

    def attribute(self, name: str) -> Field | None:
        """Return the field with this attribute name, or else the field that has this name in the schema."""
        fields = [field for group in self._groups for field in group.fields]
        aliased = (one for one in fields if decode_paths(as_object(one.rules).get(ALIASES_MARK))[-1:] == ((name,),))
        return next(aliased, None) or next((one for one in fields if one.name == name), None)

    def declares(self, name: str) -> bool:
        """Return whether any variant has a field of this name."""
        return any(group.declares(name) for group in self._groups)

    def is_extra(self, name: str) -> bool:
        """Return whether this group is a model that does not declare a name."""
        return bool(self._groups) and all(one.is_model and not one.declares(name) for one in self._groups)

    def synonyms(self, *groups: Json) -> Iterator[tuple[Field, list[Path]]]:
        """Yield each field that has several spellings, with the spellings that no other field uses."""
        fields = {field.paths: field for group in self._groups for field in group.fields}
        for paths, field in fields.items():
            if len(spellings := field.spellings_in(*groups)) > 1:
                shared = {path for others in fields if others != paths for path in others}
                yield field, [path for path in spellings if path not in shared]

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
        """Map each attribute name that the model ignores in favour of an alias to the schema's name, if unset."""
        names = {}
        for field in (field for variant in self._groups for field in variant.fields):
            for name, *inner in decode_paths(as_object(field.rules).get(ALIASES_MARK)):
                is_declared = any(variant.declares(name) for variant in self._groups)
                if not inner and not is_declared and field.path_in(group) is None:
                    names[name] = field.name
        return names

    def names_in_use(self, group: dict[str, Json]) -> set[str]:
        """Return the names in a group from which the model reads its fields, or none if the variant is uncertain."""
        return {path[0] for _, path in self._fields_in(group)} if len(self._groups) == 1 else set()

    def shadowed_names(self, group: dict[str, Json]) -> Iterator[tuple[str, Path]]:
        """Yield each name in a group whose field the model reads from another path, with that path."""
        found = list(self._fields_in(group))
        unread = group.keys() - {path[0] for _, path in found}
        for field, path in found:
            spellings = (*field.spellings_in(group), *decode_paths(as_object(field.rules).get(ALIASES_MARK)))
            names = dict.fromkeys((field.name, *(name for name, *inner in spellings if not inner)))
            yield from ((name, path) for name in names if name in unread)

    def stored_path(self, plain: Json, path: Path) -> Path:
        """Return a field's path as the document spells it, given the schema's names. Unset parts stay unchanged."""
        if not path or not isinstance(plain, dict):
            return path
        kind = self.narrowed(plain)
        spelled = next((found for field, found in kind._fields_in(plain) if field.name == path[0]), path[:1])
        inner = field_at(plain, spelled) if has_field(plain, spelled) else None
        return (*spelled, *kind.field(path[0]).stored_path(inner, path[1:]))

    def with_main_names(self, plain: Json) -> Json:
        """Return a value in which each field that the model reads has its name in the schema.

        A name that the model ignores, because it finds another one first, stays and is therefore an unknown field.
        """
        if isinstance(plain, list):
            return [self.item(index).with_main_names(item) for index, item in enumerate(plain)]
        if not isinstance(plain, dict):
            return plain
        kind = self.narrowed(plain)
        group = dict(plain)
        for field, path in kind._fields_in(plain):
            if not any(path[0] in variant.properties for variant in kind._groups):
                group[field.name] = field_at(plain, path)
                group.pop(path[0], None)
        return {name: kind.field(name, by_alias=False).with_main_names(value) for name, value in group.items()}

    def _fields_in(self, group: dict[str, Json]) -> Iterator[tuple[Field, Path]]:
        """Yield the fields that a group sets, with the paths from which the model reads them."""
        for field in (field for variant in self._groups for field in variant.fields):
            marks = as_object(field.rules)
            # Skip a field that has aliases but no list of accepted paths. Such a field comes from an older schema,
            # which does not say which aliases the model accepts, or in which order.
            is_known = ACCEPTED_MARK in marks or ALIASES_MARK not in marks
            if is_known and (path := field.path_in(group)):
                yield field, path

    def unknown_fields(self, plain: Json, path: Path = ()) -> Iterator[tuple[Path, str]]:
        """Yield the path of each field that no variant declares, and the most similar declared name, or ""."""
        if not self.variants or len(path) > DEPTH_MAX:
            return
        if isinstance(plain, list):
            for index, item in enumerate(plain):
                if isinstance(item, dict | list):
                    yield from self.item(index).unknown_fields(item, (*path, str(index)))
        elif isinstance(plain, dict) and self._groups:
            for name, value in plain.items():
                if self._is_closed and name not in self._main_names:
                    yield (*path, name), self._closest(name)
                elif isinstance(value, dict | list):
                    yield from self.field(name, by_alias=False).unknown_fields(value, (*path, name))

    def _closest(self, name: str) -> str:
        """Return the declared name that is most like an unknown one, or ""."""
        candidates = self._main_names
        if len(candidates) > _COMPARED_NAMES_MAX:
            # There are too many names to compare them all. A typo leaves the start or the end of a name intact. So the
            # right name is near the misspelled name when the names are sorted, either as written or spelled backwards.
            forward, backward = self._sorted_names
            candidates = {*_neighbours(name, forward), *(one[::-1] for one in _neighbours(name[::-1], backward))}
        return next(iter(difflib.get_close_matches(name, candidates, 1)), "")

    @cached_property
    def _sorted_names(self) -> tuple[list[str], list[str]]:
        return sorted(self._main_names), sorted(name[::-1] for name in self._main_names)

    # Validating values

    def findings(self, value: Json, path: Path = ()) -> list[Finding]:
        """Return the rules that a value breaks in the best-matching variant. The value must use the schema's names."""
        if len(path) > DEPTH_MAX:
            return []
        kind = self.narrowed(value) if self.discriminators and isinstance(value, dict) else self
        outcomes = []
        for variant in kind.variants:
            alone = kind if len(kind.variants) == 1 else FieldType(self.root, [variant])
            found = list(alone._findings(variant, value, path))
            if not found:
                return []
            rank = any(one.is_certain for one in found), not has_type(value, variant.rules), len(found)
            outcomes.append((rank, found))
        return min(outcomes, key=lambda outcome: outcome[0])[1] if outcomes else []

    def _findings(self, variant: _Variant, value: Json, path: Path) -> Iterator[Finding]:
        wrong = value_problem(value, variant.rules)
        if wrong is None and self.root.get(STANDARD_FORMATS_MARK) and isinstance(value, str | int | float):
            wrong = format_problem(value, variant.rules)
        if wrong is not None:
            yield Finding(path, wrong, is_certain=not self.is_raw)
        elif isinstance(value, list):
            for index, item in enumerate(value):
                yield from self.item(index).findings(item, (*path, str(index)))
        elif isinstance(value, dict):
            for name in as_list(variant.rules.get("required")):
                if isinstance(name, str) and name not in value:
                    yield Finding((*path, name), "is missing", is_certain=not self.is_raw)
            for name, inner in value.items():
                if variant.rules_of_main_name(name) is False:
                    yield Finding((*path, name), no_such_field(self._closest(name)), is_certain=not self.is_raw)
                else:
                    yield from self.field(name, by_alias=False).findings(inner, (*path, name))

    # Choosing among the variants of a union

    def narrowed(self, group: dict[str, Json]) -> FieldType:
        """Return the type without the variants that a group's tags rule out, unless they rule out all."""
        return replace(self, variants=self._matching_tags(group) or self.variants)

    def are_different_variants(self, weak: dict[str, Json], strong: dict[str, Json]) -> bool:
        """Return whether two partial groups cannot belong to the same variant of a union."""
        if len(self._groups) < 2:
            return False
        if not self._matching_tags(weak):
            # The weaker group's tag (its discriminator value) matches no variant, and may be a typo. Compare only the
            # fields that the stronger group also sets. Unless the stronger group overrides the tag, the bad tag then
            # stays in the merged data, so that the model rejects it.
            weak = {name: value for name, value in weak.items() if name in strong}
        return not set(self._chosen_by(weak)) & set(self._chosen_by(strong))

    def tags_allow(self, weak: dict[str, Json], strong: dict[str, Json]) -> bool:
        """Return whether the tags of the stronger group, if it has any, allow the variant of the weaker one."""
        return bool(set(self._chosen_by(weak)) & set(self._matching_tags(strong)))

    def fields_for_other_variants(self, weak: dict[str, Json], strong: dict[str, Json]) -> dict[str, Json]:
        """Return the weaker group's fields that belong to other variants, and so survive a change of variant."""
        chosen = self._chosen_by(strong)
        replaced = self._chosen_by(weak) or [one for one in self._groups if one not in chosen]
        # If the stronger group's tag selects exactly one variant, keep fields that any variant declares. Otherwise keep
        # only fields of the chosen variants, because other fields could make the model choose a different variant.
        heirs = self._groups if len(self._matching_tags(strong)) == 1 else chosen
        return {
            name: value
            for name, value in weak.items()
            if any(one.declares(name) for one in heirs)
            and all(one.is_model and not one.declares(name) for one in replaced)
        }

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
                    nested = self.inner([field.rules]).shared_fields(value, own_value)
                    shared |= {(*path, *inner): is_required for inner, is_required in nested.items()}
                elif field.path_in(strong) is None and self._literals_allow(field, value):
                    is_required = field.name in variant.required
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
            return variant.declares(name)
        # A nested group may be partial, so it cannot be validated.
        return isinstance(value, dict) or not self.inner(variant.rules_of(name)).findings(value)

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
        branches = [one.rules for one in self.inner([field.rules]).variants]
        allowed = [[rules["const"]] if "const" in rules else as_list(rules.get("enum")) for rules in branches]
        return frozenset(str(value) for values in allowed for value in values) if all(allowed) else frozenset()

    @cached_property
    def _groups(self) -> list[_Variant]:
        return [one for one in self.variants if one.is_group]

    @cached_property
    def _main_names(self) -> set[str]:
        return {name for one in self._groups for name in one.properties}

    @cached_property
    def _is_closed(self) -> bool:
        return not any(one.allows_other_names for one in self._groups)

    # Resolving references and nested types

    def inner(self, schemas: Sequence[Json]) -> FieldType:
        """Return the type of a value inside this one, given the schemas that it may match."""
        variants = [one for schema in schemas for one in self._resolved(as_object(schema), (), self.is_raw)]
        tags = (as_object(union.get("discriminator")).get("propertyName") for one in variants for union in one.via)
        return FieldType(self.root, variants, [tag for tag in tags if tag])

    def _resolved(self, rules: Schema, via: tuple[Schema, ...], is_below_parser: bool) -> Iterator[_Variant]:
        if isinstance(reference := rules.get("$ref"), str):
            branches = [as_object(self.root.get("$defs")).get(reference.rpartition("/")[2])]
        else:
            branches = as_list(rules.get("anyOf") or rules.get("oneOf") or rules.get("allOf"))
        if not branches:
            yield _Variant(rules, via, is_below_parser)
        elif not any(rules is outer for outer in via):
            for branch in branches:
                yield from self._resolved(as_object(branch), (*via, rules), is_below_parser)


class FrozenSchema(dict[str, Json]):
    """A schema that no caller modifies, so that the types of its fields are worked out only once."""

    @cached_property
    def root_type(self) -> FieldType:
        """The type of a whole document."""
        return FieldType.of(dict(self))


def has_marks(schema: Schema, *marks: str) -> bool:
    """Return whether any part of a schema may have one of these keywords. This is far quicker than a walk."""
    text = repr(schema)
    return any(map(text.__contains__, marks))


def no_such_field(meant: str) -> str:
    """Return the error for an unknown field, given the closest known name or ""."""
    return "there is no such field" + (f"; did you mean {meant!r}?" if meant else "")


def _neighbours(name: str, names: list[str]) -> list[str]:
    place = bisect(names, name)
    return names[max(place - _NEIGHBOURS, 0) : place + _NEIGHBOURS]


def as_list(value: Json) -> list[Json]:
    """Return a part of a schema that should be a list. A stored schema may be corrupt."""
    return value if isinstance(value, list) else []


def as_object(value: Json) -> dict[str, Json]:
    """Like :func:`as_list`, for an object."""
    return value if isinstance(value, dict) else {}
