"""What a task backend declares, for ``kvctl plan`` and ``role grant-service``, which import it only for Django."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from typing import Any

from recipes.integrations.django.backend import TaskBackend, worker_service
from recipes.integrations.django.calls import matching_task
from recipes.integrations.django.tasks_api import backends
from recipes.sync import Service


def declared_service(candidate: object) -> Service | None:
    """Return the service that ``kvworker`` runs for a backend, or None if the object is not a :class:`TaskBackend`.

    Raises:
        ValueError: The backend does not list its queues.
    """
    # Identify the backend by its alias. `isinstance` would fail for Django's `default_task_backend`, which is a proxy
    # object.
    alias = getattr(candidate, "alias", None)
    if not isinstance(alias, str):
        # An object without an alias is not a backend, so return without reading Django's settings. The settings may not
        # be configured, and that error would hide the real mistake: a mistyped object name.
        return None
    backend = backends[alias] if alias in backends.settings else None
    if not isinstance(backend, TaskBackend):
        return None
    if not backend.queues:
        raise ValueError(f'TASKS[{alias!r}] accepts any queue: list those that its workers run in "QUEUES"')
    service = worker_service(backend, sorted(backend.queues), concurrency=1)
    declarations = service._runtime.declarations
    for declaration in declarations:
        if declaration.decode is not None:
            declarations.replace(replace(declaration, decode=partial(_decode_call, declaration.decode)))
    return service


def _decode_call(decode: Callable[[bytes], Mapping[str, Any]], item: bytes) -> Mapping[str, Any]:
    """All of a queue's tasks share one handler, which compares a call with the signature of the task that it names."""
    call = decode(item)
    matching_task(call["task"], call["args"], call["kwargs"])
    return call
