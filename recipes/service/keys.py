"""Key layout of a service's runtime. :mod:`recipes.service.worker_record` describes the values.

- ``services.processes/<service>/<digest>/<process>``: leased; the worker record of one process;
- ``services.processes/<service>/problems/<process>.json``: leased; exists while a process has problems
  (:mod:`recipes.service.monitoring.problem_record`);
- ``services.handlers/<service>/<digest>.json``: a list of handlers, shared by all processes that run the same ones;
- ``services.schedulers/<service>/<digest>/<position>``: leased; a process's place among those that serve the stored
  schedules of the same tasks;
- ``leaders/<service>/<name>``: the election behind ``@svc.leader`` (:mod:`recipes.locks.keys`).
"""

from __future__ import annotations

PROCESSES = "services.processes/"
HANDLER_LISTS = "services.handlers/"
SCHEDULERS = "services.schedulers/"
LEADERS = "leaders/"
_LIST_SUFFIX = ".json"

RUNTIME_PATTERNS = {
    PROCESSES: r"/(?P<processes>[0-9a-f]+/[^/]+)|/problems/(?P<problems>[^/]+)",
    HANDLER_LISTS: r"/(?P<handlers>[0-9a-f]+\.json)",
    SCHEDULERS: r"/(?P<schedulers>[0-9a-f]+/[0-9a-f]+)",
}
"""By root: matches what follows ``<root><service>``."""

RUNTIME_BOOKKEEPING = rf"{HANDLER_LISTS}[^/]+/"
"""Matches the keys that a deploy replaces."""


def handler_lists_prefix(service: str) -> str:
    """Return the prefix of a service's lists of handlers."""
    return f"{HANDLER_LISTS}{service}/"


def handler_list_key(service: str, digest: str) -> str:
    """Return the key of a list of handlers. Without its suffix, tools would take it for a lock's key."""
    return f"{handler_lists_prefix(service)}{digest}{_LIST_SUFFIX}"


def digest_in(list_key: str) -> str:
    """Return the digest in the key of a list of handlers."""
    return list_key.rpartition("/")[2].removesuffix(_LIST_SUFFIX)


def service_in(list_key: str) -> str:
    """Return the service in the key of a list of handlers."""
    return list_key.removeprefix(HANDLER_LISTS).partition("/")[0]


def schedulers_prefix(service: str, digest: str) -> str:
    """Return the prefix of the list of processes that serve the schedules of one set of tasks."""
    return f"{SCHEDULERS}{service}/{digest}/"


def processes_prefix(service: str, digest: str) -> str:
    """Return the prefix of the worker records that refer to a list of handlers."""
    return f"{PROCESSES}{service}/{digest}/"


def split_process_key(key: str) -> tuple[str, str, str]:
    """Return the service, the digest and the process in a worker record's key. Raise ``ValueError`` for other keys."""
    service, digest, process = key.removeprefix(PROCESSES).split("/")
    return service, digest, process


def problems_prefix(service: str) -> str:
    """Return the prefix of a service's problem records. Roles that may write worker records cover it."""
    return f"{PROCESSES}{service}/problems/"


def problem_key(service: str, process: str) -> str:
    """Return the key of a process's problem record."""
    return f"{problems_prefix(service)}{process}.json"


def service_of_problem_key(key: str) -> str | None:
    """Return the service in the key of a problem record, or None for another key."""
    service = key.removeprefix(PROCESSES).partition("/")[0]
    return service if key.startswith(problems_prefix(service)) else None
