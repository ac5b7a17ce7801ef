"""What the campaign and its long-lived services agree on."""

from __future__ import annotations

from pydantic import BaseModel

PATIENCE_SECONDS = 60
TTL = 60
"""Long, because no lease is meant to expire on a busy machine."""

RESIDENT = "resident"
"""The name of both long-lived services, and of their user."""

SETTINGS_KEY = "config/shop"
ROOMS = "room."
ROOM_SECONDS = 5


class Settings(BaseModel):
    level: int = 0


class Round(BaseModel):
    """What a long-lived service does while one generation of instances runs.

    Attributes:
        addresses: The instances to call.
        names: Each is used once, for a lock and for a topic.
        level: The setting to wait for.
        is_sampled: Whether to count tasks and series afterwards.
    """

    addresses: list[str]
    names: list[str]
    level: int
    is_sampled: bool

    def is_applied(self, settings: Settings) -> bool:
        return settings.level == self.level


def count_series(page: str) -> int:
    """Return the number of samples on a Prometheus page."""
    return sum(not line.startswith("#") for line in page.splitlines() if line)
