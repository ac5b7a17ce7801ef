"""Warns a long-running command of its client certificate's expiry. Only such commands import this module.

The command may never reconnect until it is too late.

The warning period is the last 30 days, or the last 8 % of a short-lived certificate's lifetime. The sidecar commands,
``lock``, ``elect``, ``metrics`` and ``console`` warn once it begins. A plain ``Client`` warns once, when it connects
during that period.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from recipes.client.transport.client_certificate import read_certificate

POLL_SECONDS = 60.0
"""How often the file is read. A certificate with a lifetime of one hour is due for five minutes."""


@contextmanager
def warning_of_expiry(path: str) -> Iterator[None]:
    """During the block, log one warning for each certificate in a file that becomes due for renewal."""
    ended = threading.Event()
    # Monitor only a regular file, because a pipe can be read only once.
    if os.path.isfile(path):
        threading.Thread(target=_poll, args=(path, ended), name="kvctl-certificate", daemon=True).start()
    try:
        yield
    finally:
        ended.set()


def _poll(path: str, ended: threading.Event) -> None:
    reported_expiry = None
    while not ended.is_set():
        # The file may be unreadable while it is being replaced. If it stays so, the next connection reports the error.
        with suppress(OSError):
            if (certificate := read_certificate(path)) is None:
                # `read_certificate` has already logged that this file cannot be monitored.
                return
            if certificate.is_due and certificate.expires_at != reported_expiry:
                reported_expiry = certificate.expires_at
                certificate.warn_if_due()
        ended.wait(POLL_SECONDS)
