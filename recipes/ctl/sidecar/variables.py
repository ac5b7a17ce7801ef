"""Converts settings to environment variables, and rejects values that an environment cannot hold."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping

VARIABLE_BYTES_MAX = 128 * 1024
"""Linux's size limit for ``NAME=value``, including the terminator."""


def variables_from(settings: Mapping[str, object], prefix: str = "", upcase: bool = False) -> dict[str, str]:
    """Return a variable for each non-null field. Non-string values are encoded as JSON.

    Raises:
        ValueError: Two fields map to the same name, or a value cannot be stored in an environment variable.
    """
    variables: dict[str, str] = {}
    origins: dict[str, str] = {}
    for field, value in _fields(settings, ""):
        name = re.sub(r"\W|^(?=\d|$)", "_", prefix + (field.upper() if upcase else field), flags=re.ASCII)
        text = str(value) if isinstance(value, str) else json.dumps(value, ensure_ascii=False)
        if name in origins:
            raise ValueError(f"{origins[name]} and {field} both map to {name}: rename one")
        if "\0" in text or len(f"{name}={text}".encode()) >= VARIABLE_BYTES_MAX:
            raise ValueError(f"{field} contains a NUL byte or exceeds a variable's 128 KiB limit: use kvctl template")
        variables[name], origins[name] = text, field
    return variables


def _fields(group: Mapping[str, object], above: str) -> Iterator[tuple[str, object]]:
    for name, value in group.items():
        if isinstance(value, dict):
            yield from _fields(value, f"{above}{name}/")
        elif value is not None:
            yield above + name, value
