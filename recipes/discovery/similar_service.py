"""Finds the registered service that a misspelt name probably means."""

from __future__ import annotations

from difflib import get_close_matches

from recipes._runtime.loggers import get_logger
from recipes.client.client import Client
from recipes.errors import ClientError
from recipes.formats import ROOT

logger = get_logger(__name__)

LOOKUP_SECONDS = 1.0
"""How long the lookup may delay a call."""

INSTANCES_MAX = 10_000
"""How many keys the lookup reads."""

SIMILARITY_MIN = 0.75
"""Two swapped letters in a name of four still reach this ratio."""


async def similar_service(client: Client, name: str) -> str | None:
    """Return the most similar name that has an instance. This is only advice, so a failed read returns None."""
    try:
        records = await client.range(
            ROOT, prefix=True, keys_only=True, limit=INSTANCES_MAX, serializable=True, timeout=LOOKUP_SECONDS
        )
    except ClientError as error:
        logger.debug("service %s: cannot look for a similar name: %s", name, error)
        return None
    others = {record.key.removeprefix(ROOT).partition("/")[0] for record in records} - {name}
    return next(iter(get_close_matches(name, others, 1, SIMILARITY_MIN)), None)
