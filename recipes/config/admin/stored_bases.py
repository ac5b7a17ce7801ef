"""Shows a configuration merged over its bases, for tools, which know the bases from the stored schemas.

``--merged`` and the console show the active versions of the documents. They know a configuration's bases once a process
has started with them, and they do not know a process's defaults or environment. A note names the fields that processes
ignore, the undeclared fields that only a validator can interpret, and a layer that is rejected or has a canary version.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from kvserver.system.textfile import BOM
from recipes._runtime.denied_requests import IfPermitted
from recipes.client.types import Json
from recipes.config.documents.document import Path, has_field, read_document
from recipes.config.documents.history import ConfigVersion
from recipes.config.documents.merging import without_fields
from recipes.config.json_schema.bases import (
    bases_in,
    declared_only,
    leaves,
    merge,
    sources,
    undeclared_paths,
    variant_warnings,
)
from recipes.config.json_schema.field_type import FieldType
from recipes.config.json_schema.schema import LAYOUT_MARK, Schema, coerce_scalars
from recipes.config.reader import ConfigReader
from recipes.config.store import ConfigStore
from recipes.errors import ConfigInvalidError


class StoredLayer(NamedTuple):
    """The active version of a base, or of the configuration itself.

    Attributes:
        store: The reader of its key.
        current: The version, or None if there is none or it cannot be used.
        problem: Why it cannot be used, or "".
        is_denied: Whether that is because this user may not read it.
        notes: Why some processes use another version.
    """

    store: ConfigReader
    current: ConfigVersion | None
    problem: str = ""
    is_denied: bool = False
    notes: Sequence[str] = ()


class MergedField(NamedTuple):
    """A value of the merged document, and the key and version that supply it."""

    path: Path
    value: Json
    source: str
    version: int

    @property
    def name(self) -> str:
        """The dotted name."""
        return ".".join(self.path)

    @property
    def text(self) -> str:
        """The value as JSON."""
        return json.dumps(self.value, ensure_ascii=False)


@dataclass(frozen=True, slots=True)
class MergedView:
    """A configuration's active document merged over its bases.

    Attributes:
        schema: The configuration's stored schema, which may be empty.
        layers: The bases from weakest to strongest, and then the configuration itself.
        document: The merged document, or None if nothing is stored.
        fields: Its values with their sources.
        notes: Where the settings of a process differ from that, or may differ.
    """

    schema: Schema
    layers: Sequence[StoredLayer]
    document: Json
    fields: Sequence[MergedField]
    notes: Sequence[str]

    @property
    def bases(self) -> list[str]:
        """The keys of the bases, from weakest to strongest."""
        return [layer.store.key for layer in self.layers[:-1]]

    @property
    def problems(self) -> list[str]:
        """Why layers are missing from the result."""
        return [layer.problem for layer in self.layers if layer.problem]


async def merged_view(store: ConfigStore, *, show_secrets: bool = False) -> MergedView:
    """Return the merged document. A field that is secret in one layer is redacted in all."""
    schema = await store._usable_schema(None)
    bases = [ConfigStore(store._client, base.key) for base in bases_in(schema)]
    layers = await asyncio.gather(*map(_read_layer, (*bases, store)))
    secrets = {path for layer in layers for path in layer.store._redactor.paths}
    plains: dict[int, Json] = {}
    for index, (reader, current, *_) in enumerate(layers):
        if current is not None:
            text = (
                current.document
                if show_secrets
                else reader.show(replace(current, secrets=(*current.secrets, *secrets)))
            )
            plain = coerce_scalars(_parse(reader, text), schema)
            plains[index] = plain if reader is store else declared_only(plain, schema, keeps_raw_input=True)
    as_read = list(plains.values())
    merged = merge(as_read, schema)
    undeclared = undeclared_paths(merged, FieldType.of(schema))
    document = without_fields(merged, [path for path in undeclared if not has_field(plains.get(len(bases)), path)])
    supplied = sources(plains, schema)
    versions = [0 if layer.current is None else layer.current.version for layer in layers]
    fields = []
    for path, value in leaves(document) if plains else ():
        # An empty mapping has no value of its own, so it belongs to the strongest layer that has it.
        index = supplied.get(path, max((one for one in plains if has_field(plains[one], path)), default=max(plains)))
        fields.append(MergedField(path, value, layers[index].store.key, versions[index]))
    notes = [*(note for layer in layers for note in layer.notes), *_notes_on(as_read, schema)]
    return MergedView(schema, layers, document, fields, notes)


def _notes_on(layers: Sequence[Json], schema: Schema) -> Iterator[str]:
    """Yield notes on the fields that the processes ignore, and on those whose effect depends on a validator."""
    undecided = []
    ignored = []
    for path, group, kind in FieldType.of(schema).groups_in(merge(layers, schema)):
        shadowed = dict(kind.shadowed_names(group))
        for name in group:
            if kind.is_raw and kind.is_extra(name):
                undecided.append(".".join((*path, name)))
            elif name in shadowed or not kind.reads(name):
                ignored.append(".".join((*path, name)))
    if undecided:
        yield f"it is unknown what the application's validator makes of the undeclared {', '.join(undecided)}"
    if ignored:
        yield f"programs ignore {', '.join(ignored)}"
    if LAYOUT_MARK not in schema and any(variant_warnings(layers, schema)):
        yield "the schema is from a release before 0.10.0, so it is unknown what a variant inherits from another"


async def _read_layer(store: ConfigStore) -> StoredLayer:
    try:
        with IfPermitted() as reads:
            head = await store._read(None, with_reports=True)
            await store._learn_secrets_at(head, None)
            current = await store._active(head, None) if head.items else None
            if current is not None and not isinstance(_parse(store, current.document), dict):
                return StoredLayer(store, None, f"{store.key} is not a group of fields")
            refusals = await store._refusals(head, None) if head.has_reports else []
    except (ValueError, ConfigInvalidError):
        return StoredLayer(store, None, f"{store.key} cannot be parsed")
    if reads.denial:
        return StoredLayer(store, None, f"this user may not read {store.key} and its history", is_denied=True)
    notes = [store._other_layout(head)]
    if any(one.version == head.version for one in refusals):
        notes.append(f"some processes reject version {head.version} of {store.key}, and use an earlier one")
    if head.staged is not None:
        notes.append(f"some processes may use the canary version of {store.key}")
    return StoredLayer(store, current, notes=[note for note in notes if note])


def _parse(store: ConfigReader, document: str) -> Json:
    return read_document(document.removeprefix(BOM), store._format or "json")
