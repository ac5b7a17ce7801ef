"""Logging for events that recur with every retry during an outage."""

from __future__ import annotations

import logging

from recipes.client.lease_clock import now

REPEAT_SECONDS = 30.0
"""How often an identical line is logged at INFO."""


class RepeatLog:
    """Logs a line at INFO, and its repetitions within :data:`REPEAT_SECONDS` at DEBUG. Not thread-safe."""

    def __init__(self, logger: logging.Logger) -> None:
        self._logger = logger
        self._logged_at: dict[str, float] = {}

    def info(self, template: str, *arguments: object) -> None:
        """Log a line."""
        present = now()
        self._logged_at = {line: time for line, time in self._logged_at.items() if present - time < REPEAT_SECONDS}
        line = template % arguments
        if line in self._logged_at:
            self._logger.debug(template, *arguments, stacklevel=2)
        else:
            self._logged_at[line] = present
            self._logger.info(template, *arguments, stacklevel=2)
