"""Key layout of a service's runtime. :mod:`recipes.service.worker_record` describes the values.

- ``services.processes/<service>/<digest>/<process>``: leased; the worker record of one process;
- ``services.handlers/<service>/<digest>``: a list of handlers, shared by all processes that run the same ones.
"""

from __future__ import annotations

PROCESSES = "services.processes/"
HANDLER_LISTS = "services.handlers/"

RUNTIME_PATTERNS = {PROCESSES: r"/(?P<processes>[0-9a-f]+/[^/]+)", HANDLER_LISTS: r"/(?P<handlers>[0-9a-f]+)"}
"""By root: matches what follows ``<root><service>``."""


def handler_list_key(service: str, digest: str = "") -> str:
    """Return the key of a list of handlers; without a digest, the prefix of all lists of the service."""
    return f"{HANDLER_LISTS}{service}/{digest}"


def processes_prefix(service: str, digest: str) -> str:
    """Return the prefix of the worker records that refer to a list of handlers."""
    return f"{PROCESSES}{service}/{digest}/"
