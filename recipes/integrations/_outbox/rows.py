"""The rows of an outbox: validating a call, and the form in which it is stored. No I/O."""

from __future__ import annotations

import json
import secrets
import time
from collections.abc import Mapping
from dataclasses import dataclass
from hashlib import blake2b
from typing import Any, Literal, NamedTuple
from uuid import UUID

from kvserver.limits import REQUEST_BYTES_MAX
from recipes._base.arguments import in_seconds
from recipes._core.metadata import now_ms
from recipes._core.telemetry import Sending, destination_of
from recipes.client.key_ranges import to_text
from recipes.jobs.queue._txn_writes import check_job
from recipes.pubsub._txn_writes import check_message
from recipes.pubsub.arguments import Publishable, ordering_key, to_payload
from recipes.service.base import BaseService
from recipes.service.internals import encode_call, publisher_of
from recipes.service.tasks.task import Task

JOB_BYTES_MAX = REQUEST_BYTES_MAX - 32 * 1024
"""The largest arguments of a job. The rest of a request is left to its keys and headers."""

DIGEST_CHARS = 32
ID_CHARS_MAX = 64


class Row(NamedTuple):
    """A row of an outbox's table. The fields are its columns.

    Attributes:
        id: Random. It becomes the id of the message or job, unless the caller has given the job an id.
        destination: A digest of the topic or queue. Unlike a name, it compares alike under every collation.
        lane: A digest that the rows with one destination and ordering key share. A row without a key has its own.
        envelope: The :class:`Envelope`, as JSON in ASCII.
        payload: The message, or the job's arguments.
        size: The bytes of the payload and the envelope.
        created_ms: The time of the call, in Unix milliseconds on the writer's clock.
        seq: Assigned by the database, in the order of the inserts. That is not the order of the commits.
    """

    id: str
    destination: str
    lane: str
    envelope: str
    payload: bytes
    size: int
    created_ms: int
    seq: int = 0

    def for_insert(self) -> dict[str, Any]:
        """Return the columns that the writer sets."""
        columns = self._asdict()
        del columns["seq"]
        return columns


@dataclass(frozen=True, slots=True)
class Envelope:
    """Where a row goes, and its options. The relay needs nothing else, so it may belong to another release.

    Attributes:
        due_at: When a job may run, in Unix seconds, or 0 for immediately.
    """

    kind: Literal["topic", "task"]
    name: str
    namespace: str
    headers: Mapping[str, str]
    key: str | None = None
    job_id: str | None = None
    priority: int = 100
    due_at: float = 0
    max_items: int | None = None

    def encode(self) -> str:
        """Return the envelope as JSON."""
        fields = {name: getattr(self, name) for name in self.__slots__}
        return json.dumps({name: value for name, value in fields.items() if value is not None})

    @classmethod
    def decode(cls, text: str) -> Envelope:
        """Parse a row's envelope.

        Raises:
            ValueError: It is damaged, or has a field that only a later release knows.
        """
        try:
            return cls(**json.loads(text))
        except (TypeError, ValueError):
            raise ValueError("its envelope is damaged, or was written by a later release") from None


def digest(*parts: object) -> str:
    """Return a digest of strings and numbers."""
    return blake2b(json.dumps(parts).encode(), digest_size=DIGEST_CHARS // 2).hexdigest()


def new_id(chars: int = 32) -> str:
    """Return a random id in hexadecimal. It starts with the time, since the jobs of one txn run in the order of ids."""
    return f"{time.time_ns() // 1000:013x}{secrets.token_hex(chars)}"[:chars]


def message_row(
    service: BaseService[Any],
    topic: str,
    value: Publishable,
    key: str | int | UUID | None,
    headers: Mapping[str, str] | None,
) -> Row:
    """Return the row for a message, with the caller's trace. Raise what ``publish`` would for invalid arguments."""
    publisher = publisher_of(service, topic)
    payload = to_payload(value)
    key = ordering_key(key)
    row_id = new_id()
    with Sending(topic, headers) as send:
        check_message(publisher, payload, key, send.headers)
        envelope = Envelope("topic", topic, _namespace_of(service), dict(send.headers or {}), key)
    return _row(row_id, envelope, payload)


def job_row(
    service: BaseService[Any],
    task: Task[Any, Any, Any],
    args: tuple[object, ...],
    kwargs: Mapping[str, object],
    row_id: str | None = None,
) -> Row:
    """Return the row for a task's call, with the caller's trace. Raise what ``enqueue`` would for invalid arguments."""
    if not isinstance(task, Task):
        raise TypeError(f"task={task!r}: pass the function that @svc.task has decorated, and then its arguments")
    queue, item, options = encode_call(task, args, kwargs)
    if "debounce" in options:
        raise ValueError("a debounced call cannot go through an outbox: use task.enqueue(), or omit debounce=")
    if to_text(queue._store.client.namespace) != _namespace_of(service):
        raise ValueError(f"task {task.name!r} is in another namespace than the outbox: use an outbox of its service")
    if len(item) > JOB_BYTES_MAX:
        raise ValueError(
            f"{len(item)} bytes of arguments for task {task.name!r}: the limit is {JOB_BYTES_MAX}; store large data "
            "elsewhere and pass a reference"
        )
    priority = options.get("priority", 100)
    now = time.time()
    delay = max(0.0, options["at"].timestamp() - now) if "at" in options else options.get("delay", 0)
    with Sending(destination_of(task.name), options["headers"]) as send:
        check_job(queue, priority, delay, options.get("id"), send.headers)
        envelope = Envelope(
            "task",
            task.name,
            _namespace_of(service),
            dict(send.headers or {}),
            job_id=options.get("id"),
            priority=priority,
            due_at=now + in_seconds(delay) if delay else 0,
            max_items=queue._store.max_items,
        )
    return _row(row_id or new_id(), envelope, item)


def job_id_of(row: Row) -> str:
    """Return the id that the job in a row will have."""
    return Envelope.decode(row.envelope).job_id or row.id


def _namespace_of(service: BaseService[Any]) -> str:
    return to_text(service._runtime.client.namespace)


def _row(row_id: str, envelope: Envelope, payload: bytes) -> Row:
    destination = digest(envelope.namespace, envelope.kind, envelope.name)
    lane = digest(row_id) if envelope.key is None else digest(destination, envelope.key)
    text = envelope.encode()
    return Row(row_id, destination, lane, text, payload, len(payload) + len(text), now_ms())
