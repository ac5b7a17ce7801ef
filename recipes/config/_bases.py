"""Bases: read-only documents beneath a configuration's own, which several services may share. No I/O.

From weakest to strongest, the layers are the bases in order and then the own document. Mappings merge by key, and all
other values replace. Tools that lack the model learn of the bases from two marks in the stored schemas.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import NamedTuple, TypeVar, cast

from recipes.client.types import Json
from recipes.config.document import DocumentFormat, Path, format_of
from recipes.config.field_names import has_field
from recipes.config.rollout import decode_paths
from recipes.config.schema import PRESETS_MARK, Schema, properties_at, rules_at, without_values
from recipes.config.secret_fields import ALIASES_MARK

T = TypeVar("T")

BASES_MARK = "x-bases"
"""In a configuration's schema: the keys of its bases, weakest first. Releases before 0.8.0 drop the mark."""

DEPENDENTS_MARK = "x-dependents"
"""In a base's schema: the format of each configuration that has used the base, by key."""

BASES_MAX = 16
"""Each base costs every process two watches."""


class Base(NamedTuple):
    """The key of a base, and its format, which follows from the key's extension."""

    key: str
    format: DocumentFormat


def checked_bases(key: str, base: str | Sequence[str] | None, *, is_tree: bool) -> tuple[Base, ...]:
    """Return the bases that the argument ``base`` names.

    Raises:
        TypeError: It is neither a key nor a list of keys.
        ValueError: A key is repeated, there are too many, or the configuration is a tree of keys.
    """
    keys = [] if base is None else [base] if isinstance(base, str) else base
    if not isinstance(keys, Sequence) or not all(isinstance(one, str) for one in keys):
        raise TypeError(f"base={base!r}: pass a key, or a list of keys from weakest to strongest")
    if len({key, *keys}) <= len(keys):
        raise ValueError(f"base={base!r}: name each base once, and not the configuration's own key")
    if len(keys) > BASES_MAX:
        raise ValueError(f"base= has {len(keys)} keys: at most {BASES_MAX} are allowed")
    if keys and is_tree:
        raise ValueError("base= cannot be combined with tree=True: store the configuration as one document")
    return tuple(Base(one, format_of(one)) for one in keys)


# merging


def merge(layers: Sequence[Json], schema: Schema) -> Json:
    """Return the merged layers, which are ordered from weakest to strongest. None if there is none.

    >>> merge([{"db": {"host": "a", "port": 1}, "tags": ["x"]}, {"db": {"port": 2}, "tags": ["y"]}], {})
    {'db': {'host': 'a', 'port': 2}, 'tags': ['y']}
    """
    merged: Json = None
    for layer in layers:
        merged = _overlaid(merged, layer, schema, ())
    return merged


def _overlaid(weak: Json, strong: Json, schema: Schema, path: Path) -> Json:
    if not (isinstance(weak, dict) and isinstance(strong, dict)):
        return strong
    main_names = _main_names(schema, path)
    merged = dict(weak)
    for name, value in strong.items():
        # If two layers spell one field differently, the model would choose by spelling and not by strength.
        main = main_names[name] if main_names.get(name) in weak else name
        merged[main] = _overlaid(weak.get(main), value, schema, (*path, main))
    return merged


def declared_only(plain: Json, schema: Schema, path: Path = ()) -> Json:
    """Return a base without the fields that a model does not declare, and with the main names of the others.

    >>> declared_only({"size": 1, "other": 2}, {"properties": {"size": {}}})
    {'size': 1}
    """
    if isinstance(plain, list):
        return [declared_only(item, schema, (*path, str(index))) for index, item in enumerate(plain)]
    if not isinstance(plain, dict):
        return plain
    is_mapping = any(rules.get("type") == "object" and "properties" not in rules for rules in rules_at(schema, path))
    if is_mapping or not properties_at(schema, path):
        return {name: declared_only(value, schema, (*path, name)) for name, value in plain.items()}
    main_names = _main_names(schema, path)
    named = {main_names[name]: value for name, value in plain.items() if name in main_names}
    return {name: declared_only(value, schema, (*path, name)) for name, value in named.items()}


def _main_names(schema: Schema, path: Path) -> dict[str, str]:
    """Map each name that a model accepts in a group to the name in its schema."""
    fields = {name: rules for group in properties_at(schema, path) for name, rules in group.items()}
    names = {}
    for name, rules in fields.items():
        for first, *inner in decode_paths(rules.get(ALIASES_MARK)) if isinstance(rules, dict) else ():
            names[first] = first if inner else name  # with AliasPath, the field is somewhere inside that name
    return names | {name: name for name in fields}


def sources(layers: Mapping[T, Json], schema: Schema) -> dict[Path, T]:
    """Map each value of the merged layers to the layer that supplies it. A list counts as one value.

    >>> sources({"base": {"a": 1, "b": 1}, "own": {"b": [2]}}, {})
    {('a',): 'base', ('b',): 'own'}
    """
    labels = list(layers)
    tagged = merge([_tagged(plain, index) for index, plain in enumerate(layers.values())], schema)
    return {path: labels[index] for path, index in leaves(tagged) if isinstance(index, int)}


def _tagged(plain: Json, index: int) -> Json:
    return {name: _tagged(value, index) for name, value in plain.items()} if isinstance(plain, dict) else index


def leaves(plain: Json, path: Path = ()) -> Iterator[tuple[Path, Json]]:
    """Yield the values inside nested mappings with their paths. A list or an empty mapping counts as one value."""
    if not isinstance(plain, dict) or (path and not plain):
        yield path, plain
        return
    for name, value in plain.items():
        yield from leaves(value, (*path, name))


def check_inherited_lists(inherited: Json, stored: Json, named: Collection[Path]) -> None:
    """Refuse to edit one item of a list that only a base has. Lists do not merge, so the rest would have to be copied.

    Raises:
        ValueError: A path leads through such a list.
    """
    for path, value in leaves(inherited):
        is_entered = any(len(one) > len(path) and one[: len(path)] == path for one in named)
        if isinstance(value, list) and is_entered and not has_field(stored, path):
            raise ValueError(f"{'.'.join(path)} is a list in a base: change it there, or set the whole list here")


# stored schemas


def schema_with_bases(schema: dict[str, Json], bases: Sequence[Base]) -> dict[str, Json]:
    """Return the schema to store for a configuration. With bases, no field is required, since they may supply it."""
    rules = without_values(schema, ("required",)) if bases else schema
    return {**rules, BASES_MARK: [base.key for base in bases]}


def schema_for_base(schema: dict[str, Json], key: str, format: DocumentFormat | None) -> dict[str, Json]:
    """Return the schema that a configuration contributes to each of its bases.

    It requires no field and forbids none, because a base is partial and is shared with other models.
    """
    # Two services may each have a class of the same name, and their definitions end up in one schema.
    suffix = "." + hashlib.blake2b(key.encode(errors="surrogatepass"), digest_size=4).hexdigest()
    shared = cast("dict[str, Json]", _opened(json.loads(json.dumps(without_values(schema, ("required",)))), suffix))
    if isinstance(definitions := shared.get("$defs"), dict):
        shared["$defs"] = {name + suffix: rules for name, rules in definitions.items()}
    # The argument default= outlasts the creation of a base, except for the fields that the base sets.
    for described in cast("list[dict[str, Mapping[str, Json]]]", shared.get(PRESETS_MARK, [])):
        for group in properties_at(shared, ()):
            for name, preset in described.get("fields", {}).items():
                if preset and isinstance(rules := group.get(name), dict):
                    rules[PRESETS_MARK] = [preset, *cast("list[Json]", rules.get(PRESETS_MARK, []))]
    return {**shared, PRESETS_MARK: [], DEPENDENTS_MARK: {key: format}}


def _opened(rules: Json, suffix: str) -> Json:
    """Return part of a schema with further fields allowed, and with a suffix on each reference."""
    if isinstance(rules, list):
        return [_opened(item, suffix) for item in rules]
    if not isinstance(rules, dict):
        return rules
    return {
        name: value + suffix if name == "$ref" and isinstance(value, str) else _opened(value, suffix)
        for name, value in rules.items()
        if not (name == "additionalProperties" and value is False)
    }


def bases_in(schema: Schema) -> list[Base]:
    """Return the bases that a stored schema names."""
    keys = schema.get(BASES_MARK)
    named = [key for key in keys if isinstance(key, str)] if isinstance(keys, list) else []
    return [Base(key, format_of(key)) for key in named[:BASES_MAX] if key and not key.endswith("/")]


def dependents_in(schema: Schema) -> dict[str, Json]:
    """Return the format of each configuration that has used a base, by key, given the base's stored schema."""
    dependents = schema.get(DEPENDENTS_MARK)
    named = dependents if isinstance(dependents, dict) else {}
    return {key: format for key, format in named.items() if key and not key.endswith("/")}
