"""Suggests a registered service for a name that may be misspelt."""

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
"""The maximum number of instance keys that the lookup reads."""

SIMILARITY_MIN = 0.75
"""The minimum similarity for a suggestion. A four-letter name with two letters swapped still reaches it."""


async def similar_service(client: Client, name: str) -> str | None:
    """Return the most similar name of a service with instances. Return None if there is none, or if the read fails."""
    try:
        records = await client.range(
            ROOT, prefix=True, keys_only=True, limit=INSTANCES_MAX, serializable=True, timeout=LOOKUP_SECONDS
        )
    except ClientError as error:
        logger.debug("service %s: cannot look for a similar name: %s", name, error)
        return None
    others = {record.key.removeprefix(ROOT).partition("/")[0] for record in records} - {name}
    return next(iter(get_close_matches(name, others, 1, SIMILARITY_MIN)), None)
