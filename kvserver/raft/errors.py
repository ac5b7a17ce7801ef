"""Raft errors and invariant checks.

:class:`ProposalDroppedError` and its subclasses mean that nothing was appended, so the caller can retry here or on the
leader. :class:`ConfChangeError` means that the change is invalid for the current configuration. Invariant violations
are not part of this hierarchy; see :func:`check`.
"""

from __future__ import annotations


class RaftError(Exception):
    """The base class of Raft errors."""


class ProposalDroppedError(RaftError):
    """The proposal was not appended and never will be."""


class NotLeaderError(ProposalDroppedError):
    """This member is not the leader.

    Attributes:
        leader_id: The last known leader, or 0 if no leader is known.
    """

    def __init__(self, leader_id: int) -> None:
        super().__init__(f"not the leader; the leader is {leader_id:x}" if leader_id else "there is no leader")
        self.leader_id = leader_id


class UncommittedLimitError(ProposalDroppedError):
    """Too many bytes are proposed and not yet committed."""


class TransferringError(ProposalDroppedError):
    """A leadership transfer is in progress. The next leader will accept proposals."""


class ConfChangePendingError(ProposalDroppedError):
    """An earlier membership change has not been applied yet. Only one change can be in flight."""


class ConfChangeError(RaftError):
    """The membership change is invalid for the current configuration."""


class InvariantError(Exception):
    """An invariant was violated. The member must stop."""


class RolledBackError(InvariantError):
    """This member lost state that it had acknowledged to a peer. It must never vote with this log again."""


def check(condition: object, message: str) -> None:
    """Raise :class:`InvariantError` with ``message`` unless ``condition`` is true, also under ``python -O``.

    A violated invariant means that the log or the code can no longer be trusted. The caller must stop the member before
    it acknowledges anything else.

    The message should be a constant, so that hot paths do not pay for formatting. To include values, test the condition
    and raise the error directly.
    """
    if not condition:
        raise InvariantError(message)
