"""Imports a service for a command that only inspects it, such as ``plan`` and ``role grant-service``."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from recipes.ctl.core.invocation import Invocation
from recipes.ctl.sidecar.serve import connect_as_command, load_service
from recipes.service.base import BaseService
from recipes.service.inspection import inspecting
from recipes.service.recipe_use import RecipeUse


@contextmanager
def inspected_service(invocation: Invocation, module: str, name: str) -> Iterator[BaseService[Any]]:
    """Yield a service that is not running. No service starts during its import, or during the block."""
    with inspecting(partial(connect_as_command, invocation)) as inspection:
        try:
            service = load_service(module, name, accepts_backend=True)
        except Exception as error:
            for cause in inspection.errors:
                error.add_note(f"Before this error, the start of a service would have failed: {cause}")
            raise
        inspection.stop_services()
        # Tornado's `serve` registers the service for discovery, but it is not called when the module is only imported.
        # So assume that a module that imports `serve` will register the service.
        if _imports_serve(module):
            service._runtime.uses.add(RecipeUse("service", service.name))
        yield service


def _imports_serve(module: str) -> bool:
    """Return whether a module has imported the function that serves a Tornado application."""
    tornado = sys.modules.get("recipes.integrations.tornado")
    names = getattr(sys.modules.get(module), "__dict__", {})
    return tornado is not None and any(value is tornado.serve or value is tornado for value in names.values())
