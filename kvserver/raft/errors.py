"""Raft errors.

:class:`ProposalDroppedError` and its subclasses mean that nothing was appended, so the caller can retry here or on the
leader. :class:`ConfChangeError` means that the change is invalid for the current configuration. Invariant violations
are not part of this hierarchy; see ``_invariant``.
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
