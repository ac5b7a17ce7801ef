"""Reads the worker records that :mod:`recipes.service.worker_record` writes."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, TypeVar

import orjson

from recipes._runtime.loggers import get_logger
from recipes.client.client import Client
from recipes.client.txn import Get
from recipes.service.keys import HANDLER_LISTS, PROCESSES, handler_list_key, split_process_key

logger = get_logger(__name__)

T = TypeVar("T")

ELSEWHERE = "elsewhere"
"""In a stored list of handlers, this field of the first entry names the handlers that other pools run."""

MALFORMED = (ValueError, KeyError, TypeError, AttributeError, OverflowError, OSError)
"""What decoding a foreign value raises. The last two come from a time that is out of range."""


@dataclass(frozen=True, slots=True)
class HandlerInfo:
    """A handler that a worker runs.

    Attributes:
        kind: ``"task"``, ``"subscription"``, ``"broadcast"``, ``"cron"``, ``"leader"`` or an outbox's ``"relay"``.
        name: The name of its queue, topic, cron job or election.
        pool: Its pool. Empty for a broadcast subscription, which runs in every pool.
        concurrency: How many calls the worker runs concurrently. None for a cron job whose runs may overlap.
        group: A subscription's consumer group.
        schedule: A cron job's expression, or its interval in seconds.
        zone: A cron job's time zone.
        is_prefix: Whether a broadcast subscription receives all topics whose names start with ``name``.
    """

    kind: str
    name: str
    pool: str
    concurrency: int | None
    group: str | None
    schedule: str | int | None
    zone: str | None
    is_prefix: bool = False


@dataclass(frozen=True, slots=True)
class WorkerInfo:
    """A live process that runs handlers of a service.

    Attributes:
        service: The service's name.
        id: Unique to this start of the service in this process.
        host: The host name.
        pid: The process id.
        version: The version of this library.
        started: When the service started, by the worker's clock.
        pools: The pools whose handlers it runs.
        concurrency: Its limit for all handlers together, or None.
        state: ``"running"``, or ``"draining"`` once it takes no more work.
        handlers: What it runs.
        service_version: The ``version`` of its ``Service``. Empty if it has none.
    """

    service: str
    id: str
    host: str
    pid: int
    version: str
    started: datetime
    pools: tuple[str, ...]
    concurrency: int | None
    state: str
    handlers: tuple[HandlerInfo, ...]
    service_version: str = ""


async def read_workers(client: Client, service: str | None = None) -> list[WorkerInfo]:
    """Return the workers of one service or of all, with one request. They are sorted by service, host and pid."""
    below = "" if service is None else f"{service}/"
    found = await client.txn(then=[Get(PROCESSES + below, prefix=True), Get(HANDLER_LISTS + below, prefix=True)])
    records = [(item.key, item.value) for item in found.range(0)]
    return decode_workers(records, {item.key: item.value for item in found.range(1)})


def decode_workers(
    records: Iterable[tuple[str, str | bytes]], handler_lists: Mapping[str, str | bytes]
) -> list[WorkerInfo]:
    """Return the workers in the given records and lists of handlers, by key. Foreign values are skipped."""
    handlers = {key: _decode_handlers(key, value) for key, value in handler_lists.items()}
    workers = []
    for key, value in records:
        try:
            service, digest, process = split_process_key(key)
            workers.append(_worker(service, process, value, handlers.get(handler_list_key(service, digest), ())))
        except MALFORMED as error:
            logger.debug("%r is not a worker record: %s", key, error)
    return sorted(workers, key=lambda worker: (worker.service, worker.host, worker.pid, worker.started))


def decode_declared(key: str, value: str | bytes) -> tuple[tuple[HandlerInfo, ...], bool]:
    """Return the handlers in a stored list, and whether they are all of the service's handlers.

    Lists from older releases are incomplete, because they omit the handlers that other pools run.
    """
    handlers = _decode_handlers(key, value)
    elsewhere = orjson.loads(value)[0].get(ELSEWHERE) if handlers else None
    if elsewhere is None:
        return handlers, False
    return handlers + _decode_handlers(key, orjson.dumps(elsewhere)), True


def _worker(service: str, process: str, value: str | bytes, handlers: tuple[HandlerInfo, ...]) -> WorkerInfo:
    record = orjson.loads(value)
    return WorkerInfo(
        service=service,
        id=process,
        host=_required(record, "host", str),
        pid=_required(record, "pid", int),
        version=_required(record, "version", str),
        started=datetime.fromtimestamp(_required(record, "started", int), UTC),
        pools=tuple(map(str, _required(record, "pools", list))),
        concurrency=_optional(record, "concurrency", int),
        state=_required(record, "state", str),
        handlers=handlers,
        service_version=_optional(record, "service_version", str) or "",
    )


def _decode_handlers(key: str, value: str | bytes) -> tuple[HandlerInfo, ...]:
    try:
        return tuple(map(_handler, orjson.loads(value)))
    except MALFORMED as error:
        logger.debug("%r is not a list of handlers: %s", key, error)
        return ()


def _handler(fields: Mapping[str, Any]) -> HandlerInfo:
    return HandlerInfo(
        kind=_required(fields, "kind", str),
        name=_required(fields, "name", str),
        pool=_required(fields, "pool", str),
        concurrency=_optional(fields, "concurrency", int),
        group=_optional(fields, "group", str),
        schedule=_optional(fields, "schedule", str) or _optional(fields, "schedule", int),
        zone=_optional(fields, "zone", str),
        is_prefix=fields.get("is_prefix") is True,
    )


def _optional(fields: Mapping[str, Any], name: str, kind: type[T]) -> T | None:
    value = fields.get(name)
    return value if isinstance(value, kind) else None


def _required(fields: Mapping[str, Any], name: str, kind: type[T]) -> T:
    value = _optional(fields, name, kind)
    if value is None:
        raise ValueError(f"{name} is missing or has another type")
    return value
