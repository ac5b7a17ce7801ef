"""The record that says which process runs a service's handlers. Nothing depends on it but tools.

The record is a JSON object of bounded size: ``host``, ``pid``, ``version`` (of this library), ``service_version``,
``started`` (Unix time), ``pools``, ``concurrency``, ``state`` (``running`` or ``draining``) and ``handlers``, the
digest of the list of the handlers that the process runs. That list is stored once, however many processes refer to it.
The record is attached to the shared session, and is written only when it changes or the session is replaced.
"""

from __future__ import annotations

import asyncio
import hashlib
import os
import socket
import time
from collections.abc import Callable, Iterable, Sequence

import orjson

from kvserver import __version__
from kvserver.errors import Code
from recipes._core.leases.record_writer import RecordWriter
from recipes._core.leases.session_source import SessionSource
from recipes._runtime.arguments import unique_owner
from recipes._runtime.error_classification import LOGIN_FAILED_TEXT
from recipes._runtime.kvctl_command import kvctl_command
from recipes._runtime.loggers import get_logger
from recipes.client.client import Client
from recipes.client.session import Session
from recipes.client.txn import Delete, Operation, Put, Txn, Version
from recipes.errors import ClientError
from recipes.service.handlers.declaration_record import Declaration
from recipes.service.keys import digest_in, handler_list_key, handler_lists_prefix, processes_prefix
from recipes.service.supervisor import LoopSupervisor
from recipes.service.tasks.unserved_tasks import report_stranded
from recipes.service.worker_info import ELSEWHERE

logger = get_logger(__name__)

DIGEST_BYTES = 8

CLEANED_LISTS_MAX = 50
"""How many lists of earlier deploys a new list can replace in its txn."""


def describe_handlers(declarations: Iterable[Declaration]) -> list[dict[str, object]]:
    """Return the list of handlers as JSON. It does not depend on the order of imports."""
    return [one.describe() for one in sorted(declarations, key=lambda one: one.description)]


def grant_command(client: Client, service: str) -> str:
    """Return the command that lets a role write the records of a service's processes."""
    return kvctl_command("role grant-recipe", "ROLE", "service", service, namespace=client.namespace)


class WorkerRecord:
    """Keeps one process's record up to date, in the background.

    Args:
        client: The service's client.
        service: The service's name.
        sessions: The shared session. The record is deleted when the session ends.
        handlers: Returns the handlers that the process runs.
        declared: All handlers of the service, including those that the process leaves to other pools.
        concurrency: The process's limit, if it has one.
        version: The service's version.
        first_name: The name that its tasks are named after, if the service was renamed.
    """

    def __init__(
        self,
        client: Client,
        service: str,
        sessions: SessionSource,
        handlers: Callable[[], Sequence[Declaration]],
        declared: Iterable[Declaration],
        concurrency: int | None = None,
        version: str = "",
        first_name: str = "",
    ) -> None:
        self._client = client
        self._service = service
        self._first_name = first_name or service
        self._sessions = sessions
        self._handlers = handlers
        self._declared = declared
        self._concurrency = concurrency
        self._version = version
        self._process = unique_owner()
        self._started = int(time.time())
        self._state = "running"
        # These are the keys under which the record may be stored. Its key changes when a handler is declared after the
        # start.
        self._keys: set[str] = set()
        self._changed = asyncio.Event()
        self._closed = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    def start(self, supervisor: LoopSupervisor) -> None:
        """Write the record, or write it again because the handlers have changed."""
        self._changed.set()
        if self._task is None:
            self._task = supervisor.start("worker record", self._maintain, self._closed, vital=False)

    def mark_draining(self) -> None:
        """Record that the process takes no more work."""
        self._state = "draining"
        self._changed.set()

    async def close(self) -> None:
        """Stop updating the record."""
        self._closed.set()
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait({self._task})

    async def _maintain(self) -> None:
        writer = RecordWriter(self._client, logger, f"service {self._service}: the worker record", self._warn_denied)
        await writer.maintain(self._sessions, self._write, self._changed.wait)

    async def _write(self, session: Session | None) -> None:
        self._changed.clear()
        declarations = self._handlers()
        pools = sorted({declaration.pool for declaration in declarations if declaration.kind != "broadcast"})
        described = describe_handlers(declarations)
        running = {one.description for one in declarations}
        if described:
            described[0][ELSEWHERE] = describe_handlers(one for one in self._declared if one.description not in running)
        handlers = orjson.dumps(described, option=orjson.OPT_SORT_KEYS)
        digest = hashlib.blake2b(handlers, digest_size=DIGEST_BYTES).hexdigest()
        key = processes_prefix(self._service, digest) + self._process
        list_key = handler_list_key(self._service, digest)
        self._keys.add(key)
        write: list[Operation] = [Put(key, self._encode(digest, pools), lease=session)]
        write += [Delete(previous) for previous in self._keys - {key}]
        is_new_list = not await self._client.txn(when=[Version(list_key) > 0], then=write)
        if is_new_list:
            await self._client.txn(then=[Put(list_key, handlers), *write, *await self._cleanup(list_key)])
        self._keys = {key}
        # Only the first process with a new list of handlers looks for stranded jobs, so the check runs once per
        # release.
        if is_new_list:
            tasks = [one.name for one in self._declared if one.kind == "task"]
            await report_stranded(self._client, self._first_name, tasks)

    def _encode(self, digest: str, pools: list[str]) -> bytes:
        record = {
            "host": socket.gethostname(),
            "pid": os.getpid(),
            "version": __version__,
            "service_version": self._version,
            "started": self._started,
            "pools": pools,
            "concurrency": self._concurrency,
            "state": self._state,
            "handlers": digest,
        }
        return orjson.dumps(record)

    async def _cleanup(self, own_list: str) -> list[Txn]:
        """Return operations that delete the other lists, unless a record refers to them."""
        lists = handler_lists_prefix(self._service)
        deletes = []
        for stored in await self._client.range(lists, prefix=True, keys_only=True, limit=CLEANED_LISTS_MAX):
            if stored.key != own_list:
                records = processes_prefix(self._service, digest_in(stored.key))
                deletes.append(Txn(when=[Version(records, prefix=True) == 0], then=[Delete(stored.raw_key)]))
        return deletes

    def _warn_denied(self, error: ClientError) -> None:
        if error.code == Code.PERMISSION_DENIED:
            logger.warning(
                "service %s: this process is not listed as a worker, but its handlers run; to list it, run: %s",
                self._service,
                grant_command(self._client, self._service),
            )
            return
        advice = "; restart it with the current password" if error.message == LOGIN_FAILED_TEXT else ""
        logger.warning("service %s: this process is not listed as a worker: %s%s", self._service, error, advice)
