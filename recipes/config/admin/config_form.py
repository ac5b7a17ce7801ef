"""Finds out how a configuration is stored: as a tree of keys, or as a document in some format.

Processes record the layout and the format in the stored schema. Without a schema, the newest history entry shows how
the configuration was last written.
"""

from __future__ import annotations

from contextlib import suppress
from typing import NamedTuple, get_args

import orjson

from recipes.client.client import Client
from recipes.client.txn import Get
from recipes.client.types import Json
from recipes.config.documents.document import DocumentFormat, any_text, format_of, read_document
from recipes.config.json_schema.schema import DOCUMENT_FORMAT_MARK, LAYOUT_MARK, Schema
from recipes.config.keys import HISTORY, schema_key
from recipes.config.reporting.stored_schema import decode_schema
from recipes.config.writing.related import read_each


class ConfigForm(NamedTuple):
    """How a configuration is stored.

    Attributes:
        format: The format of its document, or None for a tree of keys.
        is_ambiguous: Whether both a tree and a document are stored. Some processes may still read the document, so the
            tools use the tree only on request, and otherwise warn.
    """

    format: DocumentFormat | None
    is_ambiguous: bool = False

    @property
    def is_tree(self) -> bool:
        """Whether the configuration is stored with one key per field."""
        return self.format is None


async def recorded_form(client: Client, key: str) -> ConfigForm | None:
    """Return how a configuration is stored, or None if it has no schema or history that the user may read."""
    reads = [
        Get(schema_key(key)),
        Get(key + HISTORY, prefix=True, sort_by="create", descending=True, limit=1),
        Get(key),
    ]
    stored_schema, entry, document = (next(iter(items or ()), None) for items in await read_each(client, reads))
    if stored_schema is None and entry is None:
        return None
    schema = decode_schema(stored_schema)
    written_as = None if entry is None else _format_of_entry(entry.value)
    if schema.get(LAYOUT_MARK, written_as if document is None else "document") == "tree":
        return ConfigForm(None, is_ambiguous=document is not None)
    # The last writer may have chosen the wrong format. So trust the history's format only if the schema names none, and
    # the document cannot be parsed in the format of the key's extension.
    is_unreadable = document is not None and DOCUMENT_FORMAT_MARK not in schema and not _parses(document.value, key)
    return ConfigForm((is_unreadable and as_format(written_as)) or document_format(schema, key))


def document_format(schema: Schema, key: str) -> DocumentFormat:
    """Return the format that a stored schema names, or else that of the key's extension."""
    return as_format(schema.get(DOCUMENT_FORMAT_MARK)) or format_of(key)


def as_format(recorded: Json) -> DocumentFormat | None:
    """Return a recorded value as a document format, or None if it is not the name of one."""
    return next((format for format in get_args(DocumentFormat) if format == recorded), None)


def _format_of_entry(value: bytes) -> Json:
    with suppress(ValueError):
        if isinstance(record := orjson.loads(value), dict):
            format: Json = record.get("format")
            return format
    return None


def _parses(document: bytes, key: str) -> bool:
    try:
        read_document(any_text(document), format_of(key))
    except ValueError:
        return False
    return True
