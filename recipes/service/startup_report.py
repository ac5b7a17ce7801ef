"""What a starting service logs about its handlers: which ones run, and which mistakes only show now."""

from __future__ import annotations

import inspect
import logging
import math
import sys
from collections.abc import Sequence

from recipes._runtime.kvctl_command import kvctl_command
from recipes._runtime.loggers import get_logger
from recipes.service.handlers.declaration_record import Declaration, Declarations
from recipes.service.handlers.workload import Workload
from recipes.service.process.application_server import (
    bypasses_sigterm_handler,
    is_first_child_of_bare_tornado_parent,
    request_limit_option,
)
from recipes.service.shutdown import coordinator
from recipes.service.tasks.task import Task
from recipes.service.topics.subscription_record import with_siblings

logger = get_logger(__name__)


def report_start(service: str, declarations: Declarations, workload: Workload | None, *, serving: bool) -> None:
    """Log the handlers that this process is about to run.

    Args:
        service: The service's name.
        declarations: Its handlers.
        workload: Which of them the process runs, if any.
        serving: Whether it does nothing else.
    """
    for declaration in filter(_has_bypassed_wrapper, with_siblings(declarations)):
        logger.warning(
            "service %s: the %s runs without the decorators above %s; write them below it",
            service,
            declaration.description,
            declaration.decorator,
        )
    for declaration in declarations.of_kind("broadcast"):
        logger.info("service %s follows its %s", service, declaration.description)
    if workload is None:
        logger.info("service %s runs no handlers in this process (workers=False)", service)
        _report_left_out(service, [one for one in declarations if one.kind != "broadcast"], [])
    elif declarations:
        _report_workload(service, declarations, workload)
    elif serving or _django_views_are_pending():
        logger.warning(
            "service %s starts without handlers: list the modules that declare them in Service(include=[...]), or "
            "pass workers=False if it has none",
            service,
        )
    else:
        # Having no handlers is normal for a service that only registers, locks or reads settings.
        logger.info("service %s has no handlers", service)


def _report_workload(service: str, declarations: Declarations, workload: Workload) -> None:
    selected = workload.select(declarations)
    if selected:
        logger.info("service %s runs: %s", service, ", ".join(one.description for one in selected))
    if others := sorted({one.pool for one in declarations if one.kind != "broadcast" and not workload.includes(one)}):
        logger.info("service %s leaves these pools to other processes: %s", service, ", ".join(others))
        left_out = [one for one in declarations if one.pool in others and one.kind != "broadcast"]
        _report_left_out(service, left_out, ["--pools", ",".join(others)])
    # In other task queue libraries, the concurrency option sets the number of threads. Here it is only an upper limit,
    # so log an explanation if the handlers' own limits add up to less.
    limits = [one.concurrency or math.inf for one in selected if one.kind not in ("leader", "relay")]
    if workload.concurrency is not None and 0 < sum(limits) < workload.concurrency:
        logger.info(
            "service %s runs at most %d calls at a time, not %d: each handler also has its own concurrency=",
            service,
            sum(limits),
            workload.concurrency,
        )


def _report_left_out(service: str, declarations: Sequence[Declaration], flags: Sequence[str]) -> None:
    if declarations:
        names = ", ".join(one.description for one in declarations)
        command = kvctl_command("serve", "MODULE:NAME", flags=flags, namespace="")
        logger.info("service %s needs another process, such as `%s`, for: %s", service, command, names)


def report_unregistered(service: str, *, is_intended: bool) -> None:
    """Log that ``serve()`` leaves out the registration. That is a warning unless the program has shown its intent."""
    logger.log(
        logging.INFO if is_intended else logging.WARNING,
        "service %s is not registered by serve(), so callers cannot discover this process: if it listens on the "
        "registered port, pass register=True (kvctl serve --register), and otherwise register=False (--register=false)",
        service,
    )


def report_late(service: str, declaration: Declaration) -> None:
    """Log a handler that was declared while the process was already running the others."""
    module = declaration.site.imported_module
    if module is None:
        logger.info("service %s also runs: %s", service, declaration.description)
        return
    logger.warning(
        "service %s: the %s was declared after the start and did not run until now; import %s before the start, or "
        "list it in Service(include=[...])",
        service,
        declaration.description,
        module,
    )


def _has_bypassed_wrapper(declaration: Declaration) -> bool:
    """Return whether the function's name refers to a wrapper that was applied after the declaration.

    A decorator cannot see those above it, so this shows only once the module has bound the name.
    """
    original = inspect.unwrap(declaration.function)
    first, *attributes = getattr(original, "__qualname__", "").split(".")
    bound = getattr(original, "__globals__", {}).get(first)
    for attribute in attributes:
        bound = inspect.getattr_static(bound, attribute, None)
    layers = declaration.wrappers_in(bound) or []
    foreign = [layer for layer in layers if not issubclass(type(layer), Task | staticmethod)]
    return any(all(layer is not applied for applied in declaration.applied_wrappers) for layer in foreign)


def _django_views_are_pending() -> bool:
    """Return whether Django will import the views, and whatever they import, only at the first request."""
    settings = getattr(sys.modules.get("django.conf"), "settings", None)
    if settings is None or not settings.configured:
        return False
    urls = getattr(settings, "ROOT_URLCONF", None)
    return isinstance(urls, str) and urls not in sys.modules


def report_shutdown_limits(service: str, *, has_handlers: bool, drain_delay: float) -> None:
    """Warn if this process cannot shut down as documented. Call it on the thread that starts the service."""
    if has_handlers and coordinator.dies_at_sigterm():
        logger.warning(
            "service %s: SIGTERM will kill running handlers, because only the main thread can handle signals: start "
            "the service there, or install a SIGTERM handler that exits or calls stop()",
            service,
        )
    elif drain_delay and (not coordinator.holds_sigterm() or bypasses_sigterm_handler()):
        logger.warning(
            "service %s: SIGTERM cannot be delayed here, so the port may close before the instance has drained: "
            "start the service on the main thread or in the lifespan, or call drain() before closing the port",
            service,
        )
    if has_handlers and (option := request_limit_option()) is not None:
        logger.warning(
            "service %s: with %s, a worker that reaches the limit serves no requests until its running handlers have "
            "finished: pass workers=False, and run the handlers with 'kvctl serve MODULE:NAME'",
            service,
            option,
        )


def report_bare_fork(service: str) -> None:
    """Warn, in one of its processes, if a server that registers would stay listed after SIGTERM."""
    if is_first_child_of_bare_tornado_parent():
        logger.warning(
            "service %s runs under Tornado's fork_processes(), whose parent dies at SIGTERM without passing the signal "
            "on, so its children keep running and stay registered: start the server with "
            "recipes.integrations.tornado.serve(svc, app, processes=N) instead",
            service,
        )
