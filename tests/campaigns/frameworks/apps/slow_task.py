"""What the applications of the server matrix share: a task that runs until the scenario releases it."""

import os
from importlib import import_module
from pathlib import Path

from tests.campaigns.frameworks.apps import record

PORT = int(os.environ["PORT"])
DRAIN_DELAY = float(os.environ["DRAIN_DELAY"])
POLL_SECONDS = 0.02

VERSION: str = import_module("release").VERSION
"""From a module in the scenario's directory, which the scenario edits to trigger a reload."""


def is_released() -> bool:
    """Return whether the task may finish."""
    return Path("released").exists()


def record_run(event: str, number: int) -> None:
    """Record a step of the task, with the version of the code that ran it."""
    record(event, [number, VERSION])
