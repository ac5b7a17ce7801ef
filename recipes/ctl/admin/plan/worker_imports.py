"""Finds the handlers that the planned module imports, but that a worker would not.

A worker imports the module that creates the service, and those in ``include``. Which other modules they import cannot
be seen once all are loaded, so a second process imports only those, and lists its handlers. This module is its program.
"""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from recipes.ctl.admin.plan.findings import Finding, Plan, listed
from recipes.ctl.admin.plan.handlers import Deployed, HandlerId
from recipes.ctl.sidecar.serve import load_service
from recipes.service.base import BaseService
from recipes.service.handlers.declaration_record import Declaration
from recipes.service.inspection import inspecting
from recipes.service.topics.subscription_record import with_siblings

IMPORT_SECONDS_MAX = 120.0

_SUBJECT = "the modules that a worker imports"


async def check_worker_imports(plan: Plan, service: BaseService[Any], planned_module: str, deployed: Deployed) -> None:
    """Warn of the handlers that this module leaves to workers, and that ``include`` does not reach."""
    runtime = service._runtime
    site = runtime.site
    module = site.imported_module
    included = {handler for handler, lists in deployed.items() if any(one.get("is_included") for one in lists)}
    if module in (None, planned_module) or not (runtime.include or included):
        return
    doubtful = [
        one
        for one in with_siblings(runtime.declarations)
        if one.kind != "broadcast"
        and not (runtime.workers and runtime.workload.includes(one))
        and not one.site.is_included
        and one.site.imported_module not in (module, *runtime.include)
    ]
    if not doubtful:
        return
    name = next((key for key, value in site.namespace.items() if value is service), None)
    try:
        imported = None if name is None else await asyncio.to_thread(_ask_new_process, f"{module}:{name}")
    except OSError as error:
        # Skip the check if the second process cannot be run, for example because a container has no writable temporary
        # directory.
        plan.skip(_SUBJECT, f"a second process could not list them: {error}")
        return
    if imported is None:
        plan.skip(_SUBJECT, f"the service could not be imported from {module} alone")
        return

    unknown = []
    for handler in (one for one in doubtful if _identity(one) not in imported):
        handler_id = HandlerId.of(handler.describe())
        source = handler.site.imported_module or planned_module
        # The worker's imports (`include`) do not reach this handler, yet the deployed workers run it. They may be
        # started from another main module, so the result is uncertain.
        if handler_id in deployed and handler_id not in included:
            unknown.append(source)
            continue
        effect = f"it is declared in {source}, which a worker that imports {module} does not load"
        remedy = f"Add {source!r} to Service(include=[...])."
        plan.warn(Finding("handler_not_imported", str(handler_id), effect, remedy))
    if unknown:
        reason = f"include= does not reach {listed(unknown)}, so the workers must import that themselves"
        plan.skip(_SUBJECT, reason)


def _identity(handler: Declaration) -> str:
    """Return what identifies a handler in both processes. With ``match=``, several share a description."""
    return f"{handler.description} in {handler.site.imported_module}"


def _ask_new_process(target: str) -> list[str] | None:
    """Return the identities of a worker's handlers, or None if its import fails."""
    with TemporaryDirectory() as directory:
        # Pass the result in a file, because the application may print to standard output.
        result = Path(directory, "handlers.json")
        try:
            subprocess.run(
                [sys.executable, "-m", __name__, target, result],
                env=os.environ | {"PYTHONPATH": os.pathsep.join(map(str, sys.path))},
                stdin=subprocess.DEVNULL,
                # Discard the output. With pipes, `run` would also wait for any processes that the import starts.
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                timeout=IMPORT_SECONDS_MAX,
                check=True,
            )
            identities: list[str] = json.loads(result.read_text())
        except (subprocess.SubprocessError, OSError):
            return None
    return identities


def _list_handlers(target: str, result: str) -> None:
    module, _, name = target.partition(":")
    with inspecting(None):
        declarations = load_service(module, name)._runtime.declarations
        Path(result).write_text(json.dumps([_identity(one) for one in with_siblings(declarations)]))
        # Exit immediately, so that the application's threads and exit handlers do not delay the plan.
        os._exit(0)


if __name__ == "__main__":
    _list_handlers(*sys.argv[1:])
