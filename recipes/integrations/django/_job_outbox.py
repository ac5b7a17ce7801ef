"""The task backend's option ``outbox``, with which a job is a row in the caller's transaction."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from datetime import timedelta
from typing import Any

from django.apps import apps
from django.conf import settings
from django.db import DEFAULT_DB_ALIAS, connections

from recipes._runtime.arguments import duration
from recipes.integrations._outbox.rows import Envelope, job_row
from recipes.integrations.django.outbox._outbox import Outbox, has_commit_hooks
from recipes.integrations.django.outbox._tables import APP_NAME
from recipes.integrations.django.results import ENQUEUED_AT_HEADER, TaskResultRecord
from recipes.sync import Service, Task


class JobOutbox:
    """The outbox of one task backend. A job's id is also the id of its row."""

    def __init__(self, service: Service, using: str, pool: str, keep: float) -> None:
        self._service = service
        self._using = using
        self._outbox = Outbox(service, using=using, pool=pool, keep=keep)

    def enqueue(
        self, queue: Task[..., Any, str], job_id: str, call: Mapping[str, Any], on_commit: Callable[[], None]
    ) -> None:
        """Insert a job's row, and call ``on_commit`` once that is committed, or now if Django will not report it."""
        self._outbox._insert(job_row(self._service, queue, (), call, job_id))
        connection = connections[self._using]
        if has_commit_hooks(connection):
            connection.on_commit(on_commit, robust=True)
        else:
            on_commit()

    def waiting(self, job_id: str) -> TaskResultRecord | None:
        """Return the record of a job whose row the caller can see in the table."""
        if (row := self._outbox._tables.payload_of(job_id)) is None:
            return None
        payload, envelope = row
        enqueued_at = Envelope.decode(envelope).headers[ENQUEUED_AT_HEADER]
        return TaskResultRecord.model_validate(json.loads(payload) | {"enqueued_at": enqueued_at})


def job_outbox(
    service: Service, option: object, on_commit: bool | None, pool: str, keep: float | timedelta
) -> JobOutbox | None:
    """Validate the option ``outbox``, and return the outbox that it asks for."""
    if option is False:
        return None
    using = DEFAULT_DB_ALIAS if option is True else option
    if not isinstance(using, str) or using not in settings.DATABASES:
        raise ValueError(f"outbox={option!r}: expected True, False, or an alias in DATABASES")
    if on_commit is False:
        raise ValueError("with outbox, every job waits for the commit: remove on_commit=False")
    if apps.apps_ready and not apps.is_installed(APP_NAME):
        raise ValueError(f'outbox needs its tables: add "{APP_NAME}" to INSTALLED_APPS, and run manage.py migrate')
    return JobOutbox(service, using, pool, duration("keep_outbox", keep, zero=True))
