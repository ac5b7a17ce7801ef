"""What a service can tell about the application server that runs it. Call these on the thread that starts it."""

from __future__ import annotations

import inspect
import os
import sys
from typing import Any


def is_worker_process() -> bool:
    """Return whether a master process supervises this one, as under gunicorn, uvicorn, hypercorn or granian."""
    processes = sys.modules.get("multiprocessing.process")
    return "gunicorn.arbiter" in sys.modules or (processes is not None and processes.parent_process() is not None)


def has_reloader() -> bool:
    """Return whether this is a development server that is restarted whenever a file changes."""
    if "true" in (os.environ.get("RUN_MAIN"), os.environ.get("WERKZEUG_RUN_MAIN")):  # Django, Flask
        return True
    if (server := _caller("uvicorn.server", "Server")) is not None:
        return bool(server.config.should_reload)
    return "--reload" in sys.argv and not {"hypercorn", "granian"}.isdisjoint(sys.modules)


def request_limit_option() -> str | None:
    """Return the option that makes this worker exit after a number of requests, if it is set."""
    if (worker := _caller("gunicorn.workers.base", "Worker")) is not None:
        return "--max-requests" if worker.cfg.max_requests else None
    server = _caller("uvicorn.server", "Server")
    return "--limit-max-requests" if server is not None and server.config.limit_max_requests else None


def _caller(module: str, name: str) -> Any:
    """Return the instance of a class whose method is on the call stack, or None. Servers publish no such object."""
    kind = getattr(sys.modules.get(module), name, None)
    frame = inspect.currentframe()
    while kind is not None and frame is not None:
        if frame.f_globals.get("__name__") == module and isinstance(found := frame.f_locals.get("self"), kind):
            return found
        frame = frame.f_back
    return None
