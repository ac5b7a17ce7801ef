"""Reports the expiry of a service's client certificate as a problem."""

from __future__ import annotations

import asyncio

from recipes._core.problems import ProblemReporter
from recipes._runtime.loggers import get_logger
from recipes.client.client import Client
from recipes.client.transport.tls import ReloadingContext

logger = get_logger("recipes.client.transport.tls")

POLL_SECONDS = 60.0
"""How soon a renewal ends the problem. A poll reads the status of three files."""


class CertificateMonitor:
    """Checks the certificate now, and then periodically on the running loop until it is closed."""

    def __init__(self, client: Client) -> None:
        self._timer: asyncio.TimerHandle | None = None
        self._problem: ProblemReporter | None = None
        context = client._core.config.tls
        if isinstance(context, ReloadingContext) and (certificate := context.certificate()) is not None:
            self._problem = ProblemReporter(client, logger, "certificate_expiring", certificate.subject)
            self._poll(context, self._problem)

    def _poll(self, context: ReloadingContext, problem: ProblemReporter) -> None:
        self._timer = asyncio.get_running_loop().call_later(POLL_SECONDS, self._poll, context, problem)
        certificate = context.certificate()
        if certificate is not None and certificate.is_due:
            # Mark the expiry as reported, so that the next connection does not log it again.
            certificate.is_reported = True
            problem.report(certificate.cause, certificate.remedy)
        else:
            problem.clear()

    def close(self) -> None:
        """Stop checking, and end the problem."""
        if self._timer is not None:
            self._timer.cancel()
        if self._problem is not None:
            self._problem.discard()
