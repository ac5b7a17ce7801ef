"""Starting and stopping what a service has declared. Everything here runs on the service's event loop.

Start: connect, open the resources (settings, discovery views), register, start one task per handler loop.
Stop: take no more work, drain the registration and remove it, let running handlers finish, close the rest.

A forked child inherits an open service that runs nothing: it can enqueue, lock and read settings. Starting the service
there adds the child's own handler loops and registration.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, contextmanager
from datetime import timedelta
from typing import NoReturn, Protocol

from recipes._base.callables import perform
from recipes._base.lifecycle import start_detached
from recipes._base.loggers import get_logger
from recipes._core.dispatcher import Dispatcher
from recipes._core.host import STANDALONE, Host
from recipes._core.owner import current_caller
from recipes._core.session_source import SharedSession
from recipes.client.client import Client
from recipes.client.forking import keep, register_after_fork
from recipes.client.lease_clock import now
from recipes.client.retry import Retry
from recipes.service.announcer import Announcer
from recipes.service.connection import Connection
from recipes.service.declaration_record import Declaration, Declarations
from recipes.service.startup_report import report_late
from recipes.service.worker_record import WorkerRecord

logger = get_logger(__name__)

RESTART_SECONDS_MAX = 30.0
"""The longest backoff before a failed handler loop is restarted. A loop that ran this long resets the backoff."""


class Resource(Protocol):
    """Something that is open while the service runs. It is opened again when the service restarts."""

    async def open(self) -> object: ...

    async def close(self) -> None: ...


class Runtime:
    """The running side of a service.

    Attributes:
        connection: The connection to the cluster.
        declarations: The tasks, subscriptions, cron jobs and leaders.
        resources: Opened before the handlers start, and closed after they finish.
        announcer: The service's registration, if it has one.
        host: The session and the slots that the handlers share while the service runs.
        loop: The event loop while the service is open.
    """

    def __init__(self, name: str, connection: Connection, ttl: int | timedelta) -> None:
        self._name = name
        self._ttl = ttl
        self.host = STANDALONE
        self._record: WorkerRecord | None = None
        self.connection = connection
        self.declarations = Declarations(name)
        self.resources: list[Resource] = []
        self.announcer: Announcer | None = None
        self.loop: asyncio.AbstractEventLoop | None = None
        self._opened = AsyncExitStack()
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._is_started = self._consumes = False
        self._transition = asyncio.Lock()  # held while it starts or stops
        self._in_handlers: set[object] = set()
        register_after_fork(self)

    def after_fork(self) -> None:
        """Leave the handler loops to the parent."""
        keep((self._tasks, self.host, self._record))
        self.host = STANDALONE
        self._record = None
        self._tasks, self._in_handlers = {}, set()
        self._is_started = self._consumes = False
        self._transition = asyncio.Lock()

    @property
    def client(self) -> Client:
        """The service's client."""
        return self.connection.client

    def running_loop(self, action: str) -> asyncio.AbstractEventLoop:
        """Return the event loop, or raise ``RuntimeError`` if the service is not open."""
        if self.loop is None:
            raise RuntimeError(
                f"cannot {action}: service {self._name!r} is not running; call start(), enter it as a context "
                "manager, or pass lifespan=svc.lifespan to the ASGI application"
            )
        return self.loop

    def declare(self, declaration: Declaration) -> None:
        """Add a handler. On a running service it starts now: Django imports views after the start."""
        self.declarations.add(declaration)
        if self._consumes and self.loop is not None:
            report_late(self._name, declaration)
            self.loop.call_soon_threadsafe(self._start_handler_loops)

    def check_not_running(self, declaration: str) -> None:
        """Raise ``RuntimeError`` for a declaration that comes too late to take effect."""
        if self.loop is not None:
            raise RuntimeError(f"service {self._name!r} is already running: call {declaration}() before starting it")

    @contextmanager
    def handling(self) -> Iterator[None]:
        """Mark the current task or thread as running a handler."""
        self._in_handlers.add(caller := current_caller())
        try:
            yield
        finally:
            self._in_handlers.discard(caller)

    def check_not_in_handler(self) -> None:
        """Raise ``RuntimeError`` if a stop would wait for its own caller."""
        if current_caller() in self._in_handlers:
            raise RuntimeError(
                f"a handler cannot stop service {self._name!r}, which waits for its handlers: call stop() from "
                "another task or thread"
            )

    async def start(self, *, consume: bool, register: bool) -> None:
        """Start the service; after a failure nothing stays open."""
        if self._is_started:
            raise RuntimeError(f"service {self._name!r} is already running: start it once per process")
        self._is_started = True
        self._transition = asyncio.Lock()  # the previous one may belong to another loop
        async with self._transition:
            try:
                if self.loop is None:
                    await self._open()
            except BaseException:
                await self._close()
                raise
            self.loop = asyncio.get_running_loop()
            if register and self.announcer is not None:
                self.announcer.start(self.client)
            if consume:
                self._create_host()
            self._consumes = consume
            self._start_handler_loops()

    def _create_host(self) -> None:
        """Create what the handlers share. The lease is granted when the first of them needs it."""
        session = SharedSession(self.client, self._ttl)
        self.host = Host(session, Dispatcher())
        self._record = WorkerRecord(self.client, self._name, session, self.declarations.describe)

    async def _close_host(self) -> None:
        record, self._record = self._record, None
        host, self.host = self.host, STANDALONE
        if record is not None:
            await record.close()
        if host.shared_session is not None:
            await host.shared_session.close()

    async def _open(self) -> None:
        await self.connection.attach()
        self._opened.push_async_callback(self.connection.detach)

        async def open_resource(resource: Resource) -> None:
            await resource.open()
            self._opened.push_async_callback(resource.close)

        try:
            async with asyncio.TaskGroup() as group:  # concurrently, since each may wait briefly for the cluster
                for resource in self.resources:
                    group.create_task(open_resource(resource))
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None

    def add_resource(self, resource: Resource) -> None:
        """Declare a resource that needs no opening before its first use, so it may be added to a running service."""
        self.resources.append(resource)
        if self.loop is not None:
            self._opened.push_async_callback(resource.close)

    def _start_handler_loops(self) -> None:
        for declaration in self.declarations:
            description = declaration.description
            if self._consumes and description not in self._tasks:
                self._tasks[description] = start_detached(
                    self._supervise(description, declaration.run), name=description
                )
        if self._consumes and self._tasks and self._record is not None:
            self._record.start()

    async def _supervise(self, description: str, run: Callable[[], Awaitable[None]]) -> NoReturn:
        retry = Retry(logger, description, max_backoff=RESTART_SECONDS_MAX)
        while True:
            began = now()
            try:
                await perform(run)
            except Exception:
                logger.exception("service %s: the %s failed; restarting it", self._name, description)
            if not self._consumes:  # an error during shutdown replaced the cancellation
                raise asyncio.CancelledError
            if now() - began > RESTART_SECONDS_MAX:
                retry.reset()
            await retry.backoff()

    async def drain(self) -> None:
        """Drain the registration, if there is one. A cancellation does not interrupt the draining."""
        if self.announcer is not None:
            await asyncio.wait({self.announcer.drain()})

    async def stop(self) -> None:
        """Stop the service. Idempotent; a cancellation cuts the draining short, and the rest is still released."""
        async with self._transition, AsyncExitStack() as steps:
            steps.push_async_callback(self._close)
            steps.push_async_callback(self._close_host)
            steps.push_async_callback(_wait_for_all, self._cancel_handler_loops())
            if self.announcer is not None:
                await self.announcer.stop()

    def _cancel_handler_loops(self) -> list[asyncio.Task[None]]:
        self._consumes = False
        if self._record is not None:
            self._record.mark_draining()
        tasks, self._tasks = list(self._tasks.values()), {}
        for task in tasks:
            task.cancel()  # each recipe then waits for its running handlers
        return tasks

    async def _close(self) -> None:
        self.loop = None
        try:
            await self._opened.aclose()
        finally:
            self._is_started = False


async def _wait_for_all(tasks: list[asyncio.Task[None]]) -> None:
    await asyncio.gather(*tasks, return_exceptions=True)  # all end cancelled; cancelling this cancels them again


class ReopenableView:
    """Makes a ``HotConfig`` or ``Discovery`` a :class:`Resource`, although each can be opened only once.

    The application holds on to the object, so it is initialized again in place at each start.

    Args:
        view: The object.
        initialize: Runs its constructor on it.
        callbacks: The attributes that hold the application's callbacks, which are preserved.
    """

    def __init__(self, view: Resource, initialize: Callable[[], None], *callbacks: str) -> None:
        self._view = view
        self._initialize = initialize
        self._callbacks = callbacks

    async def open(self) -> None:
        """Reset the view and open it."""
        preserved = {name: getattr(self._view, name) for name in self._callbacks}
        self._initialize()
        vars(self._view).update(preserved)
        await self._view.open()

    async def close(self) -> None:
        """Close the view."""
        await self._view.close()
