"""A digest of the models that a handler parses messages with, by which a plan tells whether a release changes them.

It covers pydantic's core schema, so computing it runs no code of the application. Of a validator it covers only the
name. Every process of a release must get the same digest, so it leaves out addresses and default values.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from enum import Enum
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from pydantic import TypeAdapter

_IRRELEVANT_KEYS = frozenset({"ref", "schema_ref", "metadata", "serialization", "default"})
"""A reference contains an address, and a default may be computed at import."""


def model_digest(adapters: Iterable[TypeAdapter[Any]]) -> str:
    """Return the digest of these validators."""
    outline = _outline([adapter.core_schema for adapter in adapters])
    return hashlib.blake2b(outline.encode(), digest_size=8).hexdigest()


def _outline(part: object) -> str:
    """Describe part of a core schema. Items are sorted, because a ``Literal`` may be built from a set."""
    if isinstance(part, dict):
        # A dict is either a schema or a mapping from field names to schemas. A field may have a name such as
        # "default", so the irrelevant keys are omitted only from a schema.
        is_schema = isinstance(part.get("type"), str)
        omitted = _IRRELEVANT_KEYS if is_schema else frozenset()
        return _outline([f"{key}:{_outline(value)}" for key, value in part.items() if key not in omitted])
    if isinstance(part, list | tuple):
        return f"[{','.join(sorted(map(_outline, part)))}]"
    if isinstance(part, Enum):
        return _outline(part.value)
    if isinstance(part, str | int | float):
        return str(part).encode(errors="backslashreplace").decode()
    return str(getattr(part, "__name__", type(part).__name__))
