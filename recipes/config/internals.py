"""The internal API of a configuration store: what ``kvctl`` and the console need, and applications do not."""

from __future__ import annotations

from recipes.client.types import Json
from recipes.config.document import DocumentFormat
from recipes.config.history import ConfigVersion
from recipes.config.reader import ConfigReader


def document_format(store: ConfigReader) -> DocumentFormat | None:
    """Return the format of the store's document, or None if each field has a key of its own."""
    return store._format


def parse_document(store: ConfigReader, document: str) -> Json:
    """Parse a document in the store's format.

    Raises:
        ConfigInvalidError: the document has a syntax error.
    """
    return store._plain(document)


async def usable_schema(store: ConfigReader) -> dict[str, Json]:
    """Return the stored schema. It is empty if it is missing, corrupt or not readable by this user."""
    return await store._usable_schema(None) or {}


async def kept_version(store: ConfigReader, version: int) -> ConfigVersion | None:
    """Return a version that processes still run, from the history or the last-good key. None if neither has it."""
    return await store._kept(version)
