"""The problem of a long-lived watch that the cluster has rejected, and the backoff before its next attempt."""

from __future__ import annotations

import logging
import random

from kvserver.errors import Code
from recipes._core.problems import ProblemReporter
from recipes.client.client import Client
from recipes.client.transport.permission_errors import Need, grant_command
from recipes.errors import ClientError

RETRY_SECONDS = 4.0
"""The mean delay after the first rejection, and after each one for a missing permission."""

DOUBLINGS_MAX = 2
"""How often the delay doubles after other rejections. A failed login costs the server a password hash."""

LOGIN_REMEDY = "correct the cause, such as a deleted user or a changed password"
"""The advice for a rejection that no grant would end."""


class RejectedWatch:
    """Reports the problem ``watch_denied`` from a rejection until the watch has started again.

    Args:
        client: The watch's client.
        logger: The recipe's logger.
        subject: What is affected.
        effect: What the subject does meanwhile.
        inherited: Whether a forked child has the problem too.

    Attributes:
        problem: The owner discards it when it closes.
    """

    def __init__(
        self, client: Client, logger: logging.Logger, subject: str, effect: str, *, inherited: bool = False
    ) -> None:
        self.problem = ProblemReporter(client, logger, "watch_denied", subject, inherited=inherited)
        self._effect = effect
        self._earlier_rejections = 0

    def report(self, error: ClientError, key: bytes, end: bytes = b"") -> float:
        """Report a rejection for the absolute range [key, end), and return the seconds until the next attempt."""
        if error.code == Code.PERMISSION_DENIED:
            action = f"grant read access with `{grant_command([Need('read', key, end)])}`"
        else:
            action = LOGIN_REMEDY
        self._earlier_rejections = self._earlier_rejections + 1 if self.problem.is_active else 0
        self.problem.report(f"{self._effect} ({error})", f"{action}, and it resumes by itself")
        return retry_seconds(error, self._earlier_rejections)


def retry_seconds(error: ClientError, earlier_rejections: int) -> float:
    """Return a delay after a rejection, with jitter because a whole fleet is rejected at the same time.

    Args:
        earlier_rejections: How many came before this one since the watch last started.
    """
    doublings = 0 if error.code == Code.PERMISSION_DENIED else min(earlier_rejections, DOUBLINGS_MAX)
    return RETRY_SECONDS * (1 << doublings) * (0.5 + random.random())
