"""Imports a service for a command that only inspects it, such as ``plan`` and ``role grant-service``."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from recipes._tools.ctl.core.invocation import Invocation
from recipes._tools.ctl.sidecar.serve import connect_as_command, load_service
from recipes.service.base import BaseService
from recipes.service.inspection import inspecting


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
        yield service
