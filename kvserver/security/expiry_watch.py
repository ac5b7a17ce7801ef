"""Reports certificate expiry: always as a metric, and as a daily log warning when expiry is near.

The loaded certificates count, not the files on disk: a renewed certificate without its key does not clear the warning.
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

POLL_SECONDS = 60.0
"""The interval between expiry checks."""


class ExpiryWatch:
    """Monitors the expiry of one node's certificates.

    Args:
        sides: the credentials of each side (client, peer) that uses TLS.
        now: returns the Unix time.
    """

    def __init__(self, sides: Sequence[Credentials], now: Callable[[], float] = time.time) -> None:
        self._sides = sides
        self._now = now
        self._files: list[CertificateFile] = []
        self._expiries: dict[CertificateFile, Expiry] = {}
        self._warned_at_days: dict[str, int] = {}
        """Whole days left at the last warning, by path."""

    async def run(self) -> None:
        """Poll until cancelled."""
        while self._sides:
            await asyncio.sleep(POLL_SECONDS)
            await self.poll()

    async def poll(self) -> None:
        """Parse changed files and warn about certificates that expire soon."""
        files = self._current_files()
        if files != self._files:
            self._expiries = await asyncio.to_thread(_expiries_of, files)
            self._files = files
        for file, expiry in self._expiries.items():
            days = expiry.days_left(self._now())
            if days < WARNING_DAYS and self._warned_at_days.get(file.path) != floor(days):
                self._warned_at_days[file.path] = floor(days)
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
        # If the certificate files have changed, parse them now, so that the metric shows a renewal immediately.
        if files != self._files:
            self._expiries, self._files = _expiries_of(files), files
        now = self._now()
        return {DAYS_LEFT_METRIC: {(file.flag,): round(one.days_left(now), 4) for file, one in self._expiries.items()}}


def _expiries_of(files: Sequence[CertificateFile]) -> dict[CertificateFile, Expiry]:
    found = {file: first_expiry(file.pem, is_ca_bundle=file.flag.endswith("ca-file")) for file in files}
    return {file: expiry for file, expiry in found.items() if expiry is not None}
