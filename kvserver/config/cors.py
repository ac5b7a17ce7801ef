"""Finds values of ``--cors`` that can never match. As in etcd, the server compares origins literally."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator

_URL = re.compile(r"(?P<scheme>[a-z][a-z0-9+.-]*)://(?:[^/]*@)?(?P<host>[^/?#*\"']+)(?:[/?#].*)?")
_DEFAULT_PORTS = {"http": ":80", "https": ":443"}


def notices(values: Iterable[str], where: str) -> Iterator[str]:
    """Yield a warning for each value that no browser sends as its origin. ``where`` names the flag or variable."""
    for value in values:
        origin = _origin_of(value)
        if origin is None:
            yield f"{where}: {value} matches no browser's origin; name each origin in full, as in https://app.example.com"
        elif origin != value:
            yield f"{where}: {value} matches no browser's origin; write it as {origin}"


def _origin_of(value: str) -> str | None:
    """Return a value as a browser would spell it, or None if it is not the URL of one host."""
    value = value.lower()
    if value in ("*", "null"):
        return value
    url = _URL.fullmatch(value)
    if url is None:
        return None
    host = url["host"].removesuffix(_DEFAULT_PORTS.get(url["scheme"], ""))
    return f"{url['scheme']}://{host}"
