"""Warns if an ASGI server is serving an application whose service nothing has started.

daphne sends no lifespan events, and a mounted application gets none. Enqueueing needs no start, so such an application
seems to work, while its handlers and cron jobs never run. A service with only cron jobs is never called at all, so a
thread has to look. It exists only in a process that shows signs of an ASGI server, and ends when the service starts.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import Any, TypeVar, cast

from recipes._base.loggers import get_logger
from recipes.client.forking import register_after_fork
from recipes.service.application_server import is_asgi_server_imported, is_called_by_asgi_server, is_serving_asgi

logger = get_logger(__name__)

F = TypeVar("F", bound=Callable[..., object])

POLL_SECONDS = 0.5

GRACE_POLLS = 10
"""For how many polls the server must have been running. The application's lifespan may do other things first."""

POLLS_MAX = 600
"""After five minutes without a server, the process is something else."""

_started: set[str] = set()
"""The names of the services that this process has started. ``python app.py`` may import its module a second time."""


class StartCheck:
    """The check of one service.

    Args:
        name: The service's name.
        has_handlers: Returns whether it has handlers.
        workers: Whether this process is meant to run them.
    """

    def __init__(self, name: str, has_handlers: Callable[[], bool], *, workers: bool) -> None:
        self._name = name
        self._has_handlers = has_handlers
        self._workers = workers
        self._has_lifespan = False
        self._is_watching = False
        register_after_fork(self)

    def after_fork(self) -> None:
        """Forget the parent's thread."""
        self._is_watching = False

    def note_start(self) -> None:
        """Note that the service is being started."""
        _started.add(self._name)

    def note_use(self) -> None:
        """Note that the service is being created, or is enqueueing."""
        if self._should_watch and is_called_by_asgi_server():
            self._watch()

    def note_lifespan(self) -> None:
        """Note that the service's lifespan is being passed to an application."""
        self._has_lifespan = True
        if self._should_watch and is_asgi_server_imported():
            self._watch()

    @property
    def _should_watch(self) -> bool:
        return self._workers and not self._is_watching and self._name not in _started

    def _watch(self) -> None:
        self._is_watching = True
        threading.Thread(target=self._run, name="recipes-start-check", daemon=True).start()

    def _run(self) -> None:
        serving_polls = 0
        for _ in range(POLLS_MAX):
            time.sleep(POLL_SECONDS)
            if self._name in _started:
                return
            serving_polls += is_serving_asgi()
            if serving_polls >= GRACE_POLLS:
                self._report()
                return

    def _report(self) -> None:
        # An application that runs its own service may import another one, only to enqueue that one's tasks.
        belongs_elsewhere = bool(_started) and not self._has_lifespan
        if self._has_handlers() and not belongs_elsewhere:
            logger.warning(
                "service %s was not started, so its handlers and cron jobs do not run here: pass lifespan=svc.lifespan "
                "to the outermost ASGI application, or call start(); where no lifespan runs, as under daphne, pass "
                "workers=False and run the handlers with 'kvctl serve'",
                self._name,
            )


def on_lookup(notify: Callable[[Any], None]) -> Callable[[F], F]:
    """Decorate a method to call ``notify(instance)`` when it is looked up, as in ``lifespan=svc.lifespan``."""

    def decorate(function: F) -> F:
        return cast(F, _ObservedMethod(function, notify))

    return decorate


class _ObservedMethod:
    def __init__(self, function: Callable[..., object], notify: Callable[[Any], None]) -> None:
        self._function = function
        self._notify = notify

    def __get__(self, instance: object, owner: type | None = None) -> object:
        if instance is not None:
            self._notify(instance)
        return self._function.__get__(instance, owner)
