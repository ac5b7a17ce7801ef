"""The status that processes report for a configuration, as the tests and the model read it."""

from __future__ import annotations

from recipes.config.reader import ConfigReader
from recipes.config.reporting.status import ReaderStatus


async def readers_of(store: ConfigReader) -> list[ReaderStatus]:
    """Return the processes that have reported next to one key, with their states in that layer alone."""
    return await store._readers(await store._read(None), None)
