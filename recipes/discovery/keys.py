"""Key layout of service discovery: ``services/<service>/<instance id>``.

The root is part of the public record format, so :mod:`recipes.formats` defines it, along with the foreign layouts.
"""

from __future__ import annotations

from recipes import formats

SERVICES = formats.ROOT

SERVICE_PATTERNS = {SERVICES: r"/(?P<instances>[^/]+)"}
"""By root: matches what follows ``<root><service>``."""


def split_instance_key(key: str) -> tuple[str, str]:
    """Return the service name and the instance id in a registration's key."""
    service, _, instance_id = key.removeprefix(SERVICES).partition("/")
    return service, instance_id
