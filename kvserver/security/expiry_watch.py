"""Tells of the end of a node's certificates: always in a metric, and in the log once a day when it is near.

What is in force counts, not what is on the disk: a renewed certificate without its key ends no warning.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, datetime
from math import floor

from kvserver.metrics import Value
from kvserver.security.credentials import CertificateFile, Credentials
from kvserver.security.expiry import DAYS_LEFT_METRIC, WARNING_DAYS, Expiry, first_expiry, in_words

log = logging.getLogger(__name__)

LOOK_SECONDS = 60.0
"""So soon a renewed certificate shows in the metric."""


class ExpiryWatch:
    """Watches the certificates of one node.

    Args:
        sides: those of its sides that speak TLS.
        now: seconds since 1970.
    """

    def __init__(self, sides: Sequence[Credentials], now: Callable[[], float] = time.time) -> None:
        self._sides = sides
        self._now = now
        self._files: list[CertificateFile] = []
        self._expiries: dict[CertificateFile, Expiry] = {}
        self._told: dict[str, int] = {}
        """By path, how many whole days were left at the last warning."""

    async def run(self) -> None:
        """Look again and again, until cancelled."""
        while self._sides:
            await asyncio.sleep(LOOK_SECONDS)
            await self.look()

    async def look(self) -> None:
        """Read what has changed, and warn of what ends soon."""
        files = self._current_files()
        if files != self._files:
            self._expiries = await asyncio.to_thread(_expiries_of, files)
            self._files = files
        for file, expiry in self._expiries.items():
            days = expiry.days_left(self._now())
            if days < WARNING_DAYS and self._told.get(file.path) != floor(days):
                self._told[file.path] = floor(days)
                log.log(
                    logging.WARNING if days > 0 else logging.ERROR,
                    "a certificate %s: replace the file, no restart is needed",
                    in_words(days),
                    extra={
                        "flag": file.flag,
                        "file": file.path,
                        "subject": expiry.subject,
                        "not-after": datetime.fromtimestamp(expiry.at, UTC).isoformat(),
                    },
                )

    def _current_files(self) -> list[CertificateFile]:
        return [file for side in self._sides for file in side.certificate_files()]

    def samples(self) -> Mapping[str, Value]:
        """Return the metric; a source for ``metrics.Metrics``."""
        files = self._current_files()
        if files != self._files:  # whoever has just renewed one wants to see that
            self._expiries, self._files = _expiries_of(files), files
        now = self._now()
        return {DAYS_LEFT_METRIC: {(file.flag,): round(one.days_left(now), 4) for file, one in self._expiries.items()}}


def _expiries_of(files: Sequence[CertificateFile]) -> dict[CertificateFile, Expiry]:
    found = {file: first_expiry(file.pem, of_authorities=file.flag.endswith("ca-file")) for file in files}
    return {file: expiry for file, expiry in found.items() if expiry is not None}
