"""Figures that the manual quotes, and that follow from several of the library's defaults."""

from __future__ import annotations

from recipes._core.handlers.redelivery import retry_seconds
from recipes.service.base import DEFAULT_RETRY_DELAY, DEFAULT_TRIES

MESSAGE_RETRY_SECONDS = sum(retry_seconds(DEFAULT_RETRY_DELAY, tries) for tries in range(1, DEFAULT_TRIES))
"""The time from a message's first attempt to its last."""
