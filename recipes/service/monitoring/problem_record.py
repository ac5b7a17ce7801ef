"""The record of a process's problems, which ``kvctl`` and the console show. Nothing else depends on it.

The record is a JSON object of bounded size: ``host``, ``pid`` and ``problems``. It exists only while the process has a
problem, and has its own lease: web processes have no other, and a healthy process should cost the cluster nothing.

A process stores its 20 oldest problems in the key ``services.processes/SERVICE/problems/PROCESS.json``, and writes that
key at most once in five seconds. ``event_loop_blocked`` has a second such key, which another thread writes.
"""

from __future__ import annotations

import asyncio
import math
import os
import socket
from collections.abc import Callable, Iterable
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import NamedTuple

import orjson

from kvserver.errors import Code
from recipes._core.leases.record_writer import RecordWriter
from recipes._core.leases.session_source import ExclusiveSessionSource
from recipes._core.url_passwords import hide_url_credentials
from recipes._runtime.arguments import unique_owner
from recipes._runtime.event_loops.cross_thread import post_unless_closed
from recipes._runtime.lifecycle import ClosedError, first_of
from recipes._runtime.loggers import get_logger
from recipes._runtime.problem import Problem
from recipes.client.cancellation import past_deadline
from recipes.client.client import Client
from recipes.client.lease_clock import now
from recipes.client.session import Session
from recipes.errors import ClientError
from recipes.service.keys import problem_key, service_of_problem_key
from recipes.service.supervisor import LoopSupervisor
from recipes.service.worker_info import MALFORMED
from recipes.service.worker_record import grant_command

logger = get_logger(__name__)

WRITE_INTERVAL_SECONDS = 5.0
"""The shortest time between two changes of a record, so that flapping problems do not load the cluster."""

RECONNECT_WAIT_SECONDS = 60.0
"""How long a record waits for a connection before it checks whether there is still a problem to store."""

STORED_PROBLEMS_MAX = 20
"""A record has only the oldest problems of a process."""

TEXT_CHARS_MAX = 400
"""Longer texts are truncated in the record."""


class ProcessProblem(NamedTuple):
    """A problem, and the process that has it."""

    service: str
    host: str
    pid: int
    problem: Problem


class ProblemRecord:
    """Keeps one process's record up to date, in the background, until it is closed."""

    def __init__(self, client: Client, service: str, ttl: int | timedelta, supervisor: LoopSupervisor) -> None:
        self._client = client
        self._service = service
        self._ttl = ttl
        self._key = problem_key(service, unique_owner())
        self._problems = client._problems
        self._written: list[Problem] = []
        self._changed = asyncio.Event()
        self._closed = asyncio.Event()
        on_change = partial(post_unless_closed, asyncio.get_running_loop(), self._changed.set)
        self._stop_listening = self._problems.listen(on_change)
        self._task = supervisor.start("problem record", self._maintain, self._closed, vital=False)

    async def close(self) -> None:
        """Delete the record. During an outage it expires instead."""
        self._stop_listening()
        self._closed.set()
        self._task.cancel()
        await asyncio.wait({self._task})

    async def _maintain(self) -> None:
        writer = _writer(self._client, self._service)
        while True:
            await self._wait_until(bool)
            await self._wait_out_outage()
            if not self._current():
                continue
            sessions = ExclusiveSessionSource(self._client, self._ttl)
            try:
                maintaining = writer.maintain(sessions, self._write, self._wait_for_change)
                await first_of(maintaining, self._wait_until_healthy())
            finally:
                # Close without a long wait, so that an unreachable cluster does not delay the shutdown.
                with past_deadline(True):
                    await sessions.close()
            await asyncio.sleep(WRITE_INTERVAL_SECONDS)

    async def _wait_out_outage(self) -> None:
        """If the client is disconnected, wait until it has reconnected and the outage's problems have had time to end.

        Otherwise every instance of a fleet would be granted a lease, and open a connection to renew it, just when the
        members are busiest, in order to store a problem that is about to end.
        """
        channel = self._client._core.channel
        is_outage = channel.is_disconnected
        while is_outage and self._current():
            try:
                await channel.connection(RECONNECT_WAIT_SECONDS)
            except (ClientError, ClosedError) as error:
                logger.debug("service %s: the problem record waits for a connection: %s", self._service, error)
            await asyncio.sleep(WRITE_INTERVAL_SECONDS)
            # A connection that has closed again is no reason to keep waiting, because a proxy may close every idle one.
            is_outage = channel.is_unreachable

    async def _write(self, session: Session | None) -> None:
        self._written = self._current()
        await self._client.put(self._key, _encode(self._written), lease=session)

    async def _wait_for_change(self) -> None:
        await asyncio.sleep(WRITE_INTERVAL_SECONDS)
        await self._wait_until(lambda problems: bool(problems) and problems != self._written)

    async def _wait_until_healthy(self) -> None:
        while True:
            await asyncio.sleep(WRITE_INTERVAL_SECONDS)
            if not self._current():
                return

    def _current(self) -> list[Problem]:
        return [report.problem for report in self._problems.current(now())[:STORED_PROBLEMS_MAX]]

    async def _wait_until(self, holds: Callable[[list[Problem]], bool]) -> None:
        while True:
            self._changed.clear()
            expires_at = min((report.expires_at for report in self._problems.current(now())), default=math.inf)
            if holds(self._current()):
                return
            with suppress(TimeoutError):
                async with asyncio.timeout(None if math.isinf(expires_at) else expires_at - now()):
                    await self._changed.wait()


async def keep_stored(client: Client, service: str, ttl: int | timedelta, problem: Problem) -> None:
    """Keep one problem in a separate record until cancelled, for a process whose own record cannot be written."""
    key = problem_key(service, unique_owner())

    async def write(session: Session | None) -> None:
        await client.put(key, _encode([problem]), lease=session)

    sessions = ExclusiveSessionSource(client, ttl)
    try:
        await _writer(client, service).maintain(sessions, write, asyncio.Event().wait)
    finally:
        with past_deadline(True):
            await sessions.close()


def _writer(client: Client, service: str) -> RecordWriter:
    def log_denied(error: ClientError) -> None:
        # Log at the info level, because the problem itself has already been logged as a warning.
        if error.code == Code.PERMISSION_DENIED:
            logger.info("service %s: kvctl cannot show its problems; run: %s", service, grant_command(client, service))
        else:
            logger.info("service %s: kvctl cannot show its problems: %s", service, error)

    return RecordWriter(client, logger, f"service {service}: the problem record", log_denied)


def _encode(problems: Iterable[Problem]) -> bytes:
    entries = [
        {
            "kind": problem.kind,
            "subject": _storable(problem.subject),
            "cause": _storable(hide_url_credentials(problem.cause)),
            "remedy": _storable(problem.remedy),
            "since": int(problem.since.timestamp()),
        }
        for problem in problems
    ]
    return orjson.dumps({"host": socket.gethostname(), "pid": os.getpid(), "problems": entries})


def _storable(text: str) -> str:
    """Truncate a text, and escape the surrogates of a key that is not UTF-8, which JSON cannot hold."""
    return text[:TEXT_CHARS_MAX].encode(errors="backslashreplace").decode()


def decode_problems(records: Iterable[tuple[str, str | bytes]]) -> list[ProcessProblem]:
    """Return the problems in these keys and values, by service, host and pid. Other keys and values are skipped."""
    found = []
    for key, value in records:
        if (service := service_of_problem_key(key)) is None:
            continue
        try:
            record = orjson.loads(value)
            for entry in record["problems"]:
                kind, subject, cause, remedy = (str(entry[name]) for name in ("kind", "subject", "cause", "remedy"))
                problem = Problem(kind, subject, cause, remedy, datetime.fromtimestamp(entry["since"], UTC))
                found.append(ProcessProblem(service, str(record["host"]), int(record["pid"]), problem))
        except MALFORMED as error:
            logger.debug("%r is not a problem record: %s", key, error)
    return sorted(found, key=lambda one: (one.service, one.host, one.pid))
