"""Invariant checks that, unlike ``assert``, still run under ``python -O``.

A violated invariant means that the log or the code can no longer be trusted. The caller must stop the member before it
acknowledges anything else.
"""

from __future__ import annotations


class InvariantError(Exception):
    """An invariant was violated. The member must stop."""


class RolledBackError(InvariantError):
    """This member lost state that it had acknowledged to a peer. It must never vote with this log again."""


def check(condition: object, message: str) -> None:
    """Raise :class:`InvariantError` with ``message`` unless ``condition`` is true.

    The message should be a constant, so that hot paths do not pay for formatting. To include values, test the condition
    and raise the error directly.
    """
    if not condition:
        raise InvariantError(message)
