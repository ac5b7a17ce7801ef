"""Key layout of service discovery: ``services/<service>/<instance id>``.

The root is part of the public record format, so :mod:`recipes.formats` defines it, along with the foreign layouts.
"""

from __future__ import annotations

from recipes import formats

SERVICES = formats.ROOT

WORKERS = "services.workers/"
"""``services.workers/<service>/<instance id>/<lease>``: a leased key for each process that shares a record.

``services.workers/<service>/<instance id>.status``: the status that an operator has requested for that record. It has
no lease. It shares this prefix, so that every role that may register an instance can access it.
"""

_REQUEST_SUFFIX = ".status"

SERVICE_PATTERNS = {
    SERVICES: r"/(?P<instances>[^/]+)",
    WORKERS: r"/(?P<workers>[^/]+/[0-9a-f]+)|/(?P<requests>[^/]+\.status)",
}
"""By root: matches what follows ``<root><service>``."""


def workers_prefix(service: str, instance_id: str) -> str:
    """Return the prefix of the keys of the processes that share an instance's record."""
    return f"{WORKERS}{service}/{instance_id}/"


def requested_status_key(service: str, instance_id: str) -> str:
    """Return the key that keeps an operator's request while the processes that share a record come and go."""
    return f"{WORKERS}{service}/{instance_id}{_REQUEST_SUFFIX}"


def requested_instance(service: str, key: str) -> str | None:
    """Return the instance id in the key of an operator's request, or None for another key."""
    rest = key.removeprefix(f"{WORKERS}{service}/")
    is_request = rest.endswith(_REQUEST_SUFFIX) and "/" not in rest
    return rest.removesuffix(_REQUEST_SUFFIX) if is_request else None


def split_instance_key(key: str) -> tuple[str, str]:
    """Return the service name and the instance id in a registration's key."""
    service, _, instance_id = key.removeprefix(SERVICES).partition("/")
    return service, instance_id
