"""The safety checks for writing a configuration, shared by ``kvctl config`` and the console's two editors."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import cast

from kvserver.system.textfile import BOM
from recipes.client.types import Json
from recipes.config.admin.command_store import CommandStore
from recipes.config.admin.processes import ProcessList
from recipes.config.documents.document import HIDDEN, Path, read_document, walk, write_document
from recipes.config.documents.history import ConfigVersion
from recipes.config.internals import check_replacement
from recipes.config.json_schema.bases import merge
from recipes.config.model.presets import is_preset_group, omitted_presets, shared_default
from recipes.errors import ConfigInvalidError

PROGRAM_VALUE = "<value in the program>"
"""The placeholder for a default that the program declares, but whose value the tools do not know.

The value is unknown if it may be a secret, or if it differs between processes.
"""


async def check_document(store: CommandStore, old: ConfigVersion | None, document: str) -> None:
    """Refuse a whole document that would destroy settings by accident. The store must have a snapshot.

    Raises:
        ConfigInvalidError: The document has a placeholder, is empty or ambiguous, or would reset a program's values.
    """
    try:
        plain = read_document(document.removeprefix(BOM), store.format)
    except ValueError:
        # If the document cannot be parsed, only check that it is not empty. Leave the parse error to the caller,
        # because some callers accept such a document.
        check_not_emptied(old, document)
        return
    check_values(store, {(): plain})
    check_not_emptied(old, document)
    await check_replacement(store, document)


def check_not_emptied(old: ConfigVersion | None, document: str) -> None:
    """Refuse to replace a document with one that is empty or has only comments, as after a failed template."""
    if old is not None and _is_empty(document) and not _is_empty(old.document):
        raise ConfigInvalidError(
            "not stored: the document is empty, which would reset every field: use --unchecked to store it anyway",
            reason="the document is empty",
        )


def check_values(store: CommandStore, values: Mapping[Path, Json]) -> None:
    """Refuse the placeholders that the tools show in place of values. The store must have a snapshot."""
    if names := ", ".join(store.placeholders(values)):
        raise ConfigInvalidError(
            f"not stored: the placeholder {HIDDEN} would replace the secret in {names}: enter the real value, which "
            "'config get --show-secrets' prints, or use --unchecked to store the placeholder",
            reason=f"the secret in {names} is a placeholder",
        )
    unfilled = [(*at, *path) for at, value in values.items() for path, inner in walk(value) if inner == PROGRAM_VALUE]
    if names := ", ".join(map(".".join, unfilled)):
        raise ConfigInvalidError(
            f"not stored: {names} still has the placeholder {PROGRAM_VALUE}: enter the real value",
            reason=f"{names} is a placeholder",
        )


async def first_document(store: CommandStore) -> str:
    """Return a draft of the first version, with each field that must be set to keep the program's value.

    A field gets the value that all running processes report, or that the schema has for a feature flag. The other
    fields get :data:`PROGRAM_VALUE`.
    """
    reported = [process.report.presets for process in await ProcessList(store).read()]
    agreed = dict(frozenset.intersection(*reported)) if reported else {}
    related = await store.related()
    schema, inherited = related.own.schema, related.own.inherited
    document: dict[str, Json] = {}
    # Repeat until nothing is missing, because `omitted_presets` yields a nested model's fields only once that model is
    # in the document.
    while not related.dependents:
        omitted = list(omitted_presets(schema, None, merge([inherited or {}, document], schema), inherited))
        if not omitted:
            break
        for path in omitted:
            group = document
            for name in path[:-1]:
                group = cast("dict[str, Json]", group.setdefault(name, {}))
            if text := agreed.get(path):
                group[path[-1]] = json.loads(text)
            elif flags := shared_default(schema, None, path):
                group[path[-1]] = flags
            else:
                group[path[-1]] = {} if is_preset_group(schema, path) else PROGRAM_VALUE
    return write_document(document, store.format) if document else ""


def _is_empty(document: str) -> bool:
    return all(line.partition("#")[0].strip() in ("", "---") for line in document.splitlines())
