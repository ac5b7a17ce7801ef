"""Sets and removes fields for an editor that has only the stored schema, such as ``kvctl``. No I/O.

An edit is rejected for the errors that it adds, never for those of fields that it leaves alone.

The schema only advises where your own code sees a value before pydantic does. That includes a validator with the mode
``before``, ``wrap`` or ``plain``, an enum's ``_missing_`` and a model's ``__init__``. ``kvctl`` then prints its doubt,
stores the change, and fails if a process rejects it. Below a model's validator, ``set`` still refuses two likely
mistakes unless you pass ``--unchecked``: a new name that resembles a declared one, and text for a number field that has
no validator of its own.

An edit that the processes will not take up is stored with a warning. That happens if they read a tree and you omit
``--tree``, or the reverse. It also happens if the document has another spelling of the field that wins, such as an
alias, or ``PORT`` for the field ``port`` of a ``BaseSettings`` model.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from difflib import SequenceMatcher
from functools import partial

from recipes.client.types import Json
from recipes.config.documents.document import (
    DocumentFormat,
    Path,
    field_at,
    flatten,
    has_field,
    nest,
    walk,
    write_document,
)
from recipes.config.documents.merging import with_field
from recipes.config.documents.rollout import decode_paths
from recipes.config.json_schema.bases import bases_in, check_inherited_lists, declared_only, dependents_in, merge
from recipes.config.json_schema.editing import assign, assignments, for_tree, is_about, lost_nulls, path_of
from recipes.config.json_schema.field_type import ALIASES_MARK, PARSED_MARK, FieldType, no_such_field
from recipes.config.json_schema.schema import Schema, is_flag, problems, properties_at, rules_at
from recipes.config.json_schema.string_formats import has_type
from recipes.config.keys import schema_key
from recipes.config.model.binding import to_plain
from recipes.config.model.presets import (
    disputed_flags,
    is_preset_by_argument,
    lost_presets,
    omitted_presets,
    presets_of,
    shared_default,
    without_flag_defaults,
)
from recipes.config.secrets.redaction import TYPO_SIMILARITY_MIN, Redactor


@dataclass(frozen=True, slots=True)
class SchemaEditor:
    """Edits plain data. Its methods raise ``ValueError`` for an edit that must not be stored.

    Attributes:
        key: The configuration's key.
        schema: The stored schema, which may be empty.
        format: The document format, or None for a tree of keys.
        redactor: Removes secrets from errors.
        check: Whether to check edits against the schema.
        inherited: What the configuration's bases supply, or None.
        unknown_bases: Why some base is missing from ``inherited``, or "".
    """

    key: str
    schema: Schema
    format: DocumentFormat | None
    redactor: Redactor
    check: bool
    inherited: Json = None
    unknown_bases: str = ""

    def paths(self, changes: Mapping[str, object], stored: Json) -> dict[Path, object]:
        """Return new values by path, given them by dotted name."""
        return assignments(changes, self.schema, self._merged(stored))

    def set(self, changes: Mapping[str, object], stored: Json) -> Json:
        """Return a copy with new values for some fields, which are given by dotted name."""
        schema = self.schema
        stored = self._as_read(stored)
        named = {path: to_plain(value) for path, value in self.paths(changes, stored).items()}
        if self.format is None:
            named = {path: for_tree(value, rules_at(schema, path)) for path, value in named.items()}
        self._check_bases(stored, named)
        plain = assign(stored, named, partial(self._default_of, stored))
        self._reject([*self._misspelled(plain, named, stored), *self._mistyped_numbers(named)], plain)
        self._check_aliases(stored, [path[:-1] for path in named])
        self._check_result(stored, plain, named)
        self._reject(lost_nulls(named, schema, self.format), plain)
        if self.check and dependents_in(schema) and (errors := disputed_flags(schema, stored, named)):
            raise ValueError("; ".join(errors))
        if self.check and (errors := lost_presets(schema, stored, named, self.inherited)):
            raise ValueError(f"{'; '.join(errors)}. Or call update() in the program, which knows its defaults")
        return plain

    def unset(self, names: Collection[str], stored: Json) -> Json:
        """Return a copy without some fields, so that their defaults apply."""
        if stored is None:
            raise ValueError("nothing is stored")
        paths = [path_of(name, stored, self.schema) for name in names]
        self._check_aliases(stored, paths)
        root = FieldType.of(self.schema)
        if self.check:
            paths = [path if has_field(stored, path) else root.stored_path(stored, path) for path in paths]
        plain: Json = stored
        for path in paths:
            if not has_field(stored, path):
                self._reject(list(self._misspelled(assign(None, {path: None}), [path], None)), stored)
            elif isinstance(field_at(stored, path[:-1]), list):
                raise ValueError(f"{'.'.join(path)} is an item of a list: set the list without it")
            else:
                if not has_field(self.inherited, path):
                    self._check_default_returns(path)
                plain = with_field(plain, path, None)
        self._check_result(stored, plain, paths)
        return plain

    def check_replacement(self, plain: Json, stored: Json) -> None:
        """Raise ``ValueError`` if a new document would lose a value that so far comes from the program's defaults.

        :meth:`set` applies the same rule to an edit of individual fields.
        """
        documents = (self._as_read(stored), self._merged(self._as_read(plain) or {}), self.inherited)
        old, new, inherited = map(FieldType.of(self.schema).with_main_names, documents)
        omitted = list(omitted_presets(self.schema, old, new, inherited))
        if names := ", ".join(map(".".join, omitted)):
            may_be_none = lost_nulls(dict.fromkeys(omitted), self.schema, self.format)
            hint = " (this format cannot store None: for that, use a JSON or YAML document)" if may_be_none else ""
            raise ValueError(
                f"the value that the program gives {names} is not stored yet, and would be lost: add {names} to the "
                f"document{hint}, or pass --unchecked to kvctl (check=False in Python)"
            )

    def _merged(self, stored: Json) -> Json:
        return merge([one for one in (self.inherited, stored) if one is not None], self.schema)

    def _default_of(self, stored: Json, group: Path) -> Json:
        """Return the default to copy into a new group. None if a base has the group, which a copy would override."""
        if group and has_field(self.inherited, group):
            return None
        is_below_base = bool(group) and has_field(self.inherited, group[:1])
        default = shared_default(self.schema, self._merged(stored) if is_below_base else stored, group)
        is_layered = bool(bases_in(self.schema) or dependents_in(self.schema))
        # In a layered configuration, do not copy a flag's defaults. Each copied field would hide a later change in a
        # base, such as a kill switch.
        return without_flag_defaults(default) if is_layered and is_flag(self.schema, group) else default

    def _misspelled(self, plain: Json, named: Collection[Path], stored: Json) -> Iterator[str]:
        """Yield an error for each named field that the model does not read."""
        root = FieldType.of(self.schema)
        unknown = dict(root.unknown_fields(plain))
        if not unknown:
            return
        # A new nested object must be given under its field's main name. An object given under an alias would bypass the
        # check that its defaults are preserved.
        unread = {path: meant for path, meant in unknown.items() if _is_new_group(path, plain, stored)}
        unread.update(root.unknown_fields(root.with_main_names(plain)))
        known = dict(root.unknown_fields(root.with_main_names(stored)))
        for path, meant in unread.items():
            is_named = any(path[: len(one)] == one[: len(path)] for one in named)
            is_below_alias = path not in unknown and path not in known
            # A validator may read any name. Only a new one that resembles a declared name counts as a typo.
            is_typo = path not in known and SequenceMatcher(None, path[-1], meant).ratio() >= TYPO_SIMILARITY_MIN
            if (is_named or is_below_alias) and (is_typo or not root.at(path[:-1]).is_raw):
                yield f"{'.'.join(path)}: {no_such_field(meant)}"

    def _mistyped_numbers(self, named: Mapping[Path, Json]) -> Iterator[str]:
        """Yield an error for text in a numeric field without its own validator. Model validators rarely convert it."""
        for path, value in named.items():
            if not isinstance(value, str) or has_type(value, {"type": "number"}):
                continue
            kind = FieldType.of(self.schema).at(path)
            is_number = {rules.get("type") for rules in kind.rules} <= {"integer", "number", "null"}
            is_field_of_raw_model = kind.is_raw and properties_at(self.schema, path[:-1])
            if is_number and is_field_of_raw_model and not kind.has_mark(PARSED_MARK):
                yield from map(str, kind.findings(value, path))

    def _check_bases(self, stored: Json, named: Collection[Path]) -> None:
        check_inherited_lists(self.inherited, stored, named)
        new_groups = [path[:-1] for path in named if path[:-1] and not has_field(stored, path[:-1])]
        if self.check and self.unknown_bases and new_groups:
            group = ".".join(new_groups[0])
            raise ValueError(
                f"{self.unknown_bases}, so it is unknown what the other fields of {group} are: "
                "correct that, or pass --unchecked"
            )

    def _check_aliases(self, stored: Json, paths: Collection[Path]) -> None:
        """Raise if the edit would create a group under its main name, hiding what is stored under an alias."""
        for path in sorted({one[: end + 1] for one in paths for end in range(len(one))}):
            if self.check and not has_field(stored, path) and (alias := self._stored_alias(stored, path)):
                raise ValueError(
                    f"{'.'.join(path)} is stored under its alias {'.'.join(alias)}: "
                    "rename it in the document, or name the alias and pass --unchecked"
                )

    def _stored_alias(self, stored: Json, path: Path) -> Path | None:
        for fields in properties_at(self.schema, path[:-1]):
            rules = fields.get(path[-1])
            for alias in decode_paths(rules.get(ALIASES_MARK)) if isinstance(rules, dict) else ():
                if has_field(stored, (*path[:-1], *alias)):
                    return (*path[:-1], *alias)
        return None

    def _check_default_returns(self, path: Path) -> None:
        group = ".".join(path[:-1])
        if not self.check:
            return
        if is_preset_by_argument(self.schema, path):
            raise ValueError(
                f"{'.'.join(path)} would get its class's default, not the one that the program passes as default=: "
                "set the value that you want, or pass --unchecked"
            )
        if path[-1] in (presets_of(self.schema, path[:-1]) or ()):
            raise ValueError(
                f"{'.'.join(path)} would get its class's default, not the one that the program declares for {group}: "
                f"set the value that you want, or unset all of {group}"
            )

    def _as_read(self, plain: Json) -> Json:
        """Remove the empty groups of a tree. Its history has them, but programs do not see them."""
        if self.format is None:
            for path, value in walk(plain):
                if path and not flatten({"field": value}):
                    plain = with_field(plain, path, None)
        return plain

    def _check_result(self, stored: Json, plain: Json, named: Collection[Path]) -> None:
        if errors := self._problems(plain):
            known = self._problems(stored)
            names = [".".join(path) for path in named]
            self._reject([error for error in errors if error not in known or is_about(error, names)], plain)
        if self.format is None and self.check:
            self._check_emptied_groups(stored, nest(flatten(plain)), named)

    def _problems(self, plain: Json) -> list[str]:
        """Validate a document, and its merged form too, since a base may choose the variant of a union."""
        merged = None if self.inherited is None else declared_only(self._merged(plain), self.schema)
        documents = [one for one in (plain, merged) if one is not None]
        errors = (error for one in documents for error in problems(one, self.schema, is_yaml=self.format == "yaml"))
        return list(dict.fromkeys(errors))

    def _check_emptied_groups(self, stored: Json, tree: Json, named: Collection[Path]) -> None:
        """Raise if an edit deletes the last key of a tree's group, so that the group's default would apply instead."""
        if stored and not tree:
            raise ValueError("that would delete the last key of the tree: set the value that you want")
        for group in {path[:end] for path in named for end in range(1, len(path))}:
            if has_field(stored, group) and not has_field(tree, group) and presets_of(self.schema, group) != set():
                raise ValueError(f"a tree cannot store an empty {'.'.join(group)}: unset all of it to get its default")

    def _reject(self, errors: list[str], plain: Json) -> None:
        if self.check and errors:
            format = self.format or "json"
            errors = self.redactor.with_schema(self.schema).scrub(errors, write_document(plain, format), format)
            raise ValueError(f"{'; '.join(errors)} (according to {schema_key(self.key)})")


def _is_new_group(path: Path, plain: Json, stored: Json) -> bool:
    return isinstance(field_at(plain, path), dict) and not has_field(stored, path)
