"""Keeps the stored schema in step with the models that run.

The rules of the process that started last apply, and fields that only other models have stay as optional ones. A
service also stores a copy of its own schema. When no process refers to a copy any more, its fields and rules retire.

Running processes store their schema again if the document is deleted, or if the store is wiped or restored.
"""

from __future__ import annotations

import copy
from collections.abc import Sequence

import orjson

from recipes.client.client import Client
from recipes.client.txn import Compare, Delete, Get, ModRevision, Operation, Put, Version
from recipes.client.types import Json, KeyValue
from recipes.config.json_schema.bases import BASES_MARK, DEPENDENTS_MARK, dependents_in
from recipes.config.json_schema.schema import PRESETS_MARK, field_paths, properties_at
from recipes.config.keys import models_prefix, readers_prefix, schema_key
from recipes.config.secrets.secret_fields import with_secrets_of

MODELS_MAX = 50
"""How many models of one configuration are compared in one txn."""


async def store_schema(client: Client, key: str, own: dict[str, Json]) -> None:
    """Merge a starting process's schema into the stored one."""
    while True:
        item = await client.get(schema_key(key))
        stored = decode_schema(item)
        schema = merged_schema(own, stored)
        # If several configurations share this base, keep the stored descriptions of their defaults, because an edit
        # must preserve the defaults of all of them.
        if len(dependents_in(schema)) > 1:
            _add_presets(schema, stored)
        writes = _replace(key, item, schema)
        if not writes or await client.txn(when=[is_still(schema_key(key), item)], then=writes):
            return


async def retire_models(client: Client, key: str) -> None:
    """Rebuild the stored schema from the models of the services' processes, if any runs."""
    prefix = models_prefix(key)
    while True:
        found = await client.txn(then=[Get(schema_key(key)), Get(prefix, prefix=True, limit=MODELS_MAX)])
        item = found.range(0).first
        models = {readers_prefix(key, model.key.removeprefix(prefix)): model for model in found.range(1)}
        newest = await client.txn(
            then=[Get(one, prefix=True, keys_only=True, sort_by="create", descending=True, limit=1) for one in models]
        )
        started = {one: record.create_revision for index, one in enumerate(models) for record in newest.range(index)}
        if not started:
            return
        retired = [one for one in models if one not in started]
        running = [decode_schema(models[one]) for one in sorted(started, key=started.__getitem__)]
        schema = _rebuilt(decode_schema(item), running, [decode_schema(models[one]) for one in retired])
        writes = [*_replace(key, item, schema), *(Delete(models[one].raw_key) for one in retired)]
        unchanged = [is_still(schema_key(key), item), *(Version(one, prefix=True) == 0 for one in retired)]
        if not writes or await client.txn(when=unchanged, then=writes):
            return


def is_still(key: str, item: KeyValue | None) -> Compare:
    """Return a comparison that holds while a key is as it was read."""
    return ModRevision(key) == (0 if item is None else item.mod_revision)


def merged_schema(own: dict[str, Json], stored: dict[str, Json]) -> dict[str, Json]:
    """Return a model's schema with the fields that only the stored schema has, as optional ones, and its secrets.

    >>> merged_schema({"properties": {"a": {}}}, {"properties": {"b": {}}, "required": ["b"]})
    {'properties': {'a': {}, 'b': {}}}
    """
    merged = copy.deepcopy(own)
    ours = field_paths(own)
    others = {path: rules for path, rules in field_paths(stored).items() if path not in ours}
    for path, rules in others.items():
        for fields in properties_at(merged, path[:-1]):
            fields.setdefault(path[-1], copy.deepcopy(dict(rules)))
    definitions = merged.get("$defs", {})
    stored_definitions = stored.get("$defs")
    if others and isinstance(definitions, dict) and isinstance(stored_definitions, dict):
        merged["$defs"] = copy.deepcopy(stored_definitions) | definitions
    # Keep the stored description of `default=` if this process has none, as in a script that passes no default.
    if not own.get(PRESETS_MARK) and stored.get(PRESETS_MARK):
        merged[PRESETS_MARK] = stored[PRESETS_MARK]
    # Keep the stored list of bases if this schema has none. A process that reads this key only as a base does not know
    # the key's own bases.
    if BASES_MARK in stored:
        merged.setdefault(BASES_MARK, stored[BASES_MARK])
    if dependents := dependents_in(stored) | dependents_in(own):
        merged[DEPENDENTS_MARK] = dict(sorted(dependents.items()))
    return with_secrets_of(merged, stored)


def _rebuilt(
    stored: dict[str, Json], running: Sequence[dict[str, Json]], retired: Sequence[dict[str, Json]]
) -> dict[str, Json]:
    """Return the schema of the running models. Fields of no known model stay: a plain ``HotConfig`` may use them."""
    schema = copy.deepcopy(stored)
    in_use = {path for model in running for path in field_paths(model)}
    for path in {path for model in retired for path in field_paths(model)} - in_use:
        for fields in properties_at(schema, path[:-1]):
            fields.pop(path[-1], None)
    for model in running:
        schema = merged_schema(model, schema)
    for model in running:
        _add_presets(schema, model)
        # Keep the list of bases for as long as any running release reads them, because editors need it.
        if model.get(BASES_MARK):
            schema[BASES_MARK] = model[BASES_MARK]
    return with_secrets_of(schema, stored)


def _add_presets(schema: dict[str, Json], model: dict[str, Json]) -> None:
    targets = {(): schema, **field_paths(schema)}
    for path, rules in {(): model, **field_paths(model)}.items():
        target = targets.get(path)
        marks = rules.get(PRESETS_MARK)
        if isinstance(target, dict) and isinstance(marks, list):
            known = target.get(PRESETS_MARK, [])
            target[PRESETS_MARK] = [*known, *(one for one in marks if one not in known)]


def decode_schema(item: KeyValue | None) -> dict[str, Json]:
    """Return a stored schema. It is empty if it is missing or corrupt."""
    try:
        stored = None if item is None else orjson.loads(item.value)
    except ValueError:
        return {}
    return stored if isinstance(stored, dict) else {}


def _replace(key: str, item: KeyValue | None, schema: dict[str, Json]) -> list[Operation]:
    text = orjson.dumps(schema, option=orjson.OPT_INDENT_2)
    return [] if orjson.loads(text) == decode_schema(item) else [Put(schema_key(key), text)]
