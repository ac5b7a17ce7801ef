"""``serve``: runs the handlers of a Python ``Service`` without a web server."""

from __future__ import annotations

import asyncio
import logging
import os
import sys
from importlib import import_module
from typing import Any

from recipes.ctl.core.exit_codes import EXIT_ERROR, CommandError, bad_args
from recipes.ctl.core.invocation import Invocation
from recipes.ctl.core.settings import credentials_of
from recipes.errors import RecipeError
from recipes.service.base import BaseService
from recipes.service.service import Service


def run(invocation: Invocation) -> None:
    """Import a service and run its handlers until SIGTERM or SIGINT."""
    module, _, name = invocation.words[0].partition(":") if len(invocation.words) == 1 else ("", "", "")
    if not module or not name or module.startswith("."):
        raise bad_args("serve takes a module and the Service in it: kvctl serve shop.orders:svc")
    service = _load(module, name)
    if not service._runtime.handler_loops:
        raise bad_args(f"{module}:{name} has no handlers; import the modules that declare them in {module}")
    if service._runtime.loop is not None:
        raise bad_args(f"importing {module} starts the service; name a module that only declares it")
    service._overrides = _connection_variables(invocation)
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(name)s: %(message)s")
    try:
        if isinstance(service, Service):
            asyncio.run(service.serve())
        else:
            service.serve()
    except RecipeError as error:
        raise CommandError(EXIT_ERROR, str(error)) from None
    sys.exit()  # kvctl otherwise skips the exit handlers, which flush the application's logs and traces


def _load(module: str, name: str) -> Any:
    sys.path.insert(0, os.getcwd())
    try:
        imported = import_module(module)
    except ModuleNotFoundError as error:
        if not f"{module}.".startswith(f"{error.name}."):
            raise  # an import within the application: its traceback shows where
        raise bad_args(f"cannot import {module}: run kvctl in the directory that contains it, or install it") from None
    service = getattr(imported, name, None)
    if not isinstance(service, BaseService):
        found = [key for key, value in vars(imported).items() if isinstance(value, BaseService)]
        raise bad_args(f"{module}:{name} is not a Service" + (f"; did you mean {module}:{found[0]}?" if found else ""))
    return service


def _connection_variables(invocation: Invocation) -> dict[str, str]:
    """Return the connection flags that were given, as the variables that ``Client.from_env`` reads."""
    flags, values = invocation.flags, {}
    for name in flags.given:
        if name == "endpoints":
            values[name] = ",".join(flags.texts(name))
        elif name in ("cacert", "cert", "key"):
            values[name] = flags.text(name)
        elif name in ("dial-timeout", "command-timeout"):
            values[name] = f"{flags.seconds(name):f}s"
        elif name in ("insecure-transport", "insecure-skip-tls-verify"):
            values[name] = str(flags.on(name)).lower()
    if (credentials := credentials_of(invocation)) is not None:
        values.update(user=credentials.user, password=credentials.password)
    return {f"KVCTL_{name.upper().replace('-', '_')}": value for name, value in values.items()}
