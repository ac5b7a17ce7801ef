"""Which model the deployed release of a service reads a key with, and which stored fields another model would drop."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple

from kvserver.system.textfile import escaped
from recipes._runtime.event_loops.background import call_user_code
from recipes.client.client import Client
from recipes.client.txn import Get
from recipes.client.types import Json
from recipes.config.admin.processes import live_leases
from recipes.config.documents.document import Path, Raw, read_document
from recipes.config.hot_config import HotConfig
from recipes.config.json_schema.field_type import FieldType
from recipes.config.json_schema.schema import LAYOUT_MARK, Schema
from recipes.config.keys import models_prefix, readers_prefix
from recipes.config.reporting.status import read_reports
from recipes.config.reporting.stored_schema import decode_schema


class StoredModels(NamedTuple):
    """What the reader records next to one key say about one service.

    Attributes:
        deployed: The schemas of the service's process that started last, which may read the key with several models. A
            schema is empty if the process stores none. There is none if no process of the service reads the key.
        is_in_namespace: Whether that process is known to run in the client's namespace, and not in one inside it.
        running: The schemas of all the service's processes.
        readers: The IDs of their configurations. The layers of one configuration share an ID.
        stopped: The schemas that no running process refers to. Nothing records which services they belong to.
    """

    deployed: Sequence[Schema] = ()
    is_in_namespace: bool = False
    running: Sequence[Schema] = ()
    readers: Collection[str] = ()
    stopped: Sequence[Schema] = ()


class IgnoredFields(NamedTuple):
    """The dotted names of the stored fields of one key that a model ignores.

    Attributes:
        dropped: Those that a deployed model reads.
        uncertain: Those that one may read.
    """

    key: str
    dropped: Sequence[str]
    uncertain: Sequence[str]


async def read_models(client: Client, key: str, services: Collection[str]) -> StoredModels:
    """Return the models of a key. ``services`` has the present and the previous name of one service."""
    found = await client.txn(then=[Get(readers_prefix(key), prefix=True), Get(models_prefix(key), prefix=True)])
    schemas = {item.key.removeprefix(models_prefix(key)): decode_schema(item) for item in found.range(1)}
    reports = read_reports(found.range(0), (), 0, 0)
    own = [one for one in reports if one.status.service in services and one.key in ("", escaped(key))]
    leases = {one.named_lease for one in own} - {0}
    expired = leases - (await live_leases(client, leases)).keys()
    digests = {
        one: one.items[0].key.removeprefix(readers_prefix(key)).partition("/")[0]
        for one in reports
        if one.named_lease not in expired
    }
    running = set(digests.values())
    stopped = [schema for digest, schema in schemas.items() if digest not in running]
    alive = {one: schemas.get(digests[one], {}) for one in own if one in digests}
    if not alive:
        return StoredModels(stopped=stopped)
    newest = max(alive, key=lambda one: one.created)
    deployed = [schema for one, schema in alive.items() if one.process == newest.process]
    return StoredModels(deployed, bool(newest.key), list(alive.values()), {one.reader for one in alive}, stopped)


def layouts_read_by(config: HotConfig[Any]) -> set[tuple[str, str]]:
    """Return each key that a configuration reads, and whether as a ``"document"`` or as a ``"tree"``."""
    return {(layer.key, "tree" if layer.store._format is None else "document") for layer in config._layers}


def layout_in(schema: Schema) -> str:
    """Return how a model's processes read their key. Older schemas do not say, and most keys are documents."""
    return str(schema.get(LAYOUT_MARK, "document"))


async def is_stored(client: Client, key: str, layout: str) -> bool:
    """Return whether a key has a value in this layout."""
    is_tree = layout == "tree"
    return (await client.range(f"{key}/" if is_tree else key, prefix=is_tree, count_only=True)).count > 0


async def ignored_fields(
    versions: Mapping[HotConfig[Any], Sequence[Raw]], models: Mapping[str, StoredModels]
) -> list[IgnoredFields]:
    """Compare a release's models with the stored ones, given a valid version of each layer, and the models by key."""
    by_key: dict[str, list[tuple[Schema, IgnoredFields]]] = {}
    for config, raws in versions.items():
        if any(raws):
            for schema, fields in await call_user_code(_ignored_fields, config, raws, models):
                by_key.setdefault(fields.key, []).append((schema, fields))
    results = []
    for key, found in by_key.items():
        # Skip the key if processes already run this release's models for it. Other processes of the service may read
        # the key with other models, and their fields would wrongly be reported as dropped.
        if all(schema in models.get(key, StoredModels()).running for schema, _ in found):
            continue
        # A field is lost only if none of the release's configurations reads it.
        ignored = set.intersection(*({*one.dropped, *one.uncertain} for _, one in found))
        dropped = ignored & {name for _, one in found for name in one.dropped}
        results.append(IgnoredFields(key, sorted(dropped), sorted(ignored - dropped)))
    return results


def _ignored_fields(
    config: HotConfig[Any], raws: Sequence[Raw], models: Mapping[str, StoredModels]
) -> list[tuple[Schema, IgnoredFields]]:
    loader = config._loader
    binding = loader.binding
    own = binding.parse(raws[-1]) if raws[-1] else None
    merged = binding.merge(loader.inherited(raws[:-1]), own, loader.presets if own is None else None).plain
    results: list[tuple[Schema, IgnoredFields]] = []
    for index, (layer, raw, schema) in enumerate(zip(config._layers, raws, config._schemas(), strict=True)):
        if not raw or schema is None:
            continue
        document = loader._parse(index, raw)
        # Read the text again, because parsing a base has already dropped its unknown fields.
        plain = read_document(document.text, document.format)
        # A field that the schema lacks may still be read by a validator, so ask the model about each one.
        ignored = [path for path in _unknown_paths(plain, schema) if not binding.depends_on(merged, path)]
        dropped, uncertain = _read_before(ignored, plain, schema, models.get(layer.key, StoredModels()))
        names = (binding.field_names(paths, document) for paths in (dropped, uncertain))
        results.append((schema, IgnoredFields(layer.key, *names)))
    return results


def _read_before(
    ignored: list[Path], plain: Json, schema: Schema, models: StoredModels
) -> tuple[list[Path], list[Path]]:
    """Split out the newly ignored fields: those that a deployed model reads, and those that it might read."""
    if not models.deployed:
        earlier = () if schema in models.stopped else models.stopped
        return [], [path for one in earlier for path in _declared_among(ignored, plain, one)]
    if not all(models.deployed):
        return [], ignored
    dropped = [path for one in models.deployed for path in _declared_among(ignored, plain, one)]
    new = FieldType.of(schema)
    # A validator that this release removes may have read a field that neither schema declares.
    unparsed = [
        path
        for old in map(FieldType.of, models.deployed)
        for path in ignored
        if old.at(path[:-1]).is_raw and not new.at(path[:-1]).is_raw
    ]
    return dropped, unparsed


def _declared_among(paths: list[Path], plain: Json, schema: Schema) -> list[Path]:
    unknown = _unknown_paths(plain, schema)
    return [path for path in paths if not any(path[: len(one)] == one for one in unknown)]


def _unknown_paths(plain: Json, schema: Schema) -> list[Path]:
    """Return the fields of a document that a schema has neither as a name nor as an alias."""
    root = FieldType.of(schema)
    return [path for path, _ in root.unknown_fields(root.with_main_names(plain))]
