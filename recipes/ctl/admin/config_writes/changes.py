"""Describes how a document differs from a stored version, field by field and without secrets."""

from __future__ import annotations

from dataclasses import replace

from kvserver.system.textfile import BOM
from recipes.client.types import Json
from recipes.config.admin.command_store import CommandStore
from recipes.config.documents.document import flatten, nest
from recipes.config.documents.history import Action, ConfigVersion
from recipes.config.internals import parse_document
from recipes.config.json_schema.editing import describe_changes, is_same_data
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


async def changed_fields(store: CommandStore, old: ConfigVersion | None, document: str) -> list[str]:
    """Return a line for each field that a document sets, changes or removes.

    Raises:
        ConfigInvalidError: The document cannot be parsed.
    """
    if is_equal(store, old, document):
        return []
    own = (await store.related()).own
    schema = own.schema
    inherited = own.inherited
    if old is None:
        after = _as_read(store, store.show(ConfigVersion(0, Action.PUBLISH, document)))
        return describe_changes({}, after, schema, inherited) or ["created an empty document"]
    try:
        # Parse the raw old document only to raise if it is invalid. Parsing the result of `show` would not raise,
        # because `show` replaces an invalid document with a notice that is valid YAML.
        _as_read(store, old.document)
        before = _as_read(store, store.show(old))
    except ConfigInvalidError:
        return [f"replaced version {old.version}, which cannot be parsed"]
    after = _as_read(store, store.show(replace(old, document=document), old))
    return describe_changes(before, after, schema, inherited) or ["changed a secret, or the quoting of a value"]


async def differing_canary(store: CommandStore, document: str) -> ConfigVersion | None:
    """Return the canary version, if there is one and it has other fields or values than a document."""
    staged = await store.staged()
    if staged is None:
        return None
    canary = ConfigVersion(staged.version, Action.STAGE, staged.document, secrets=staged.secrets)
    return None if is_equal(store, canary, document) else canary


def _as_read(store: ConfigStore, document: str) -> Json:
    """Return a document as programs read it: a tree stores 8 and "8" alike."""
    plain = parse_document(store, document.removeprefix(BOM))
    try:
        return nest(flatten(plain)) if store._format is None else plain
    except ValueError as error:
        raise ConfigInvalidError(f"the new {store.key} cannot be read: {error}", reason=str(error)) from None
