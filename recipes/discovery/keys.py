"""Key layout of service discovery: ``services/<service>/<instance id>``.

The root is part of the public record format, so :mod:`recipes.formats` defines it, along with the foreign layouts.
"""

from __future__ import annotations

from recipes import formats

SERVICES = formats.ROOT

WORKERS = "services.workers/"
"""``services.workers/<service>/<instance id>/<lease>``: a leased key for each process that shares a record."""

SERVICE_PATTERNS = {SERVICES: r"/(?P<instances>[^/]+)", WORKERS: r"/(?P<workers>[^/]+/[0-9a-f]+)"}
"""By root: matches what follows ``<root><service>``."""


def workers_prefix(service: str, instance_id: str) -> str:
    """Return the prefix of the keys of the processes that share an instance's record."""
    return f"{WORKERS}{service}/{instance_id}/"


def split_instance_key(key: str) -> tuple[str, str]:
    """Return the service name and the instance id in a registration's key."""
    service, _, instance_id = key.removeprefix(SERVICES).partition("/")
    return service, instance_id
