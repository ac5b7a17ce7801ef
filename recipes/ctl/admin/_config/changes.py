"""Describes how a document differs from a stored version, field by field and without secrets."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace

from recipes.client.types import Json
from recipes.config._bases import leaves
from recipes.config._stored_bases import describe_overrides, inherited_from, read_bases, with_layer_marks
from recipes.config.document import flatten, nest
from recipes.config.editing import describe_changes, is_same_data
from recipes.config.history import Action, ConfigVersion
from recipes.config.internals import parse_document, usable_schema
from recipes.config.reader import BOM
from recipes.config.store import ConfigStore
from recipes.errors import ConfigInvalidError


def is_equal(store: ConfigStore, old: ConfigVersion | None, document: str) -> bool:
    """Return whether a document has the same fields and values as a stored version.

    Raises:
        ConfigInvalidError: The document cannot be parsed.
    """
    new = _as_read(store, document)
    try:
        return old is not None and is_same_data(_as_read(store, old.document), new)
    except ConfigInvalidError:
        return False


async def changed_fields(store: ConfigStore, old: ConfigVersion | None, document: str) -> list[str]:
    """Return a line for each field that a document sets, changes or removes.

    Raises:
        ConfigInvalidError: The document cannot be parsed.
    """
    if is_equal(store, old, document):
        return []
    schema = await usable_schema(store)
    inherited = inherited_from(await read_bases(store, schema), schema)
    if old is None:
        after = _as_read(store, store.show(ConfigVersion(0, Action.PUBLISH, document)))
        return describe_changes({}, after, schema, inherited) or ["created an empty document"]
    try:
        _as_read(store, old.document)  # its rendering would be a notice, which is valid YAML
        before = _as_read(store, store.show(old))
    except ConfigInvalidError:
        return [f"replaced version {old.version}, which cannot be parsed"]
    after = _as_read(store, store.show(replace(old, document=document), old))
    return describe_changes(before, after, schema, inherited) or ["changed a secret, or the quoting of a value"]


async def overridden_changes(store: ConfigStore, old: ConfigVersion | None, document: str) -> list[str]:
    """Return a warning for each stronger document that hides a value which the new document of a base changes.

    Raises:
        ConfigInvalidError: The document cannot be parsed.
    """
    before = {}
    with suppress(ConfigInvalidError):  # every value is new if the stored version cannot be parsed
        before = {} if old is None else dict(leaves(_as_read(store, old.document)))
    after = leaves(_as_read(store, document))
    changed = [path for path, value in after if path not in before or not is_same_data(before[path], value)]
    return await describe_overrides(store, await with_layer_marks(store, await usable_schema(store)), changed)


def _as_read(store: ConfigStore, document: str) -> Json:
    """Return a document as programs read it: a tree stores 8 and "8" alike."""
    plain = parse_document(store, document.removeprefix(BOM))
    try:
        return nest(flatten(plain)) if store._format is None else plain
    except ValueError as error:
        raise ConfigInvalidError(f"the new {store.key} cannot be read: {error}", reason=str(error)) from None
