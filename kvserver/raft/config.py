"""Raft settings, and the interfaces of the injected random source and logger."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Protocol

from kvserver import limits


class Rng(Protocol):
    """A source of random numbers, such as ``random.Random``."""

    def randrange(self, start: int, stop: int, /) -> int:
        """Return an int in [start, stop)."""
        ...


class Logger(Protocol):
    """The logger interface that the core uses. ``logging.Logger`` implements it."""

    def debug(self, message: str, /, *args: object) -> None:
        """Log a debug message."""
        ...

    def info(self, message: str, /, *args: object) -> None:
        """Log a change of role, term or configuration."""
        ...

    def warning(self, message: str, /, *args: object) -> None:
        """Log an unexpected condition that was handled."""
        ...


class NullLogger:
    """A logger that discards all messages."""

    def debug(self, message: str, /, *args: object) -> None:
        """Do nothing."""

    def info(self, message: str, /, *args: object) -> None:
        """Do nothing."""

    def warning(self, message: str, /, *args: object) -> None:
        """Do nothing."""


NULL_LOGGER = NullLogger()


@dataclass(frozen=True, slots=True)
class Config:
    """The settings of a Raft node. Times are in ticks.

    Attributes:
        id: This member's ID. Never 0.
        rng: The source of randomized election timeouts.
        election_ticks: The minimum election timeout. The actual timeout is randomized up to twice this value.
        heartbeat_ticks: The leader's heartbeat interval.
        pre_vote: Whether to check that an election can be won before incrementing the term (thesis 9.6).
        check_quorum: Whether a leader steps down after ``election_ticks`` without hearing from a quorum. Members also
            ignore vote requests within that time of hearing from a leader.
        logger: Receives role changes and unexpected events.
        message_bytes_max: The maximum entry data per append. A single larger entry is sent on its own.
        inflight_messages_max: The maximum number of in-flight appends per follower.
        inflight_bytes_max: The maximum size of in-flight appends per follower.
        committed_entries_max: The maximum length of ``Ready.committed_entries``.
        committed_bytes_max: The maximum size of ``Ready.committed_entries``. One entry is always allowed.
        uncommitted_bytes_max: The size of uncommitted entries above which proposals are rejected.
        pending_reads_max: The maximum number of unconfirmed reads. Further reads are dropped and must be retried.
    """

    id: int
    rng: Rng
    election_ticks: int = 10
    heartbeat_ticks: int = 1
    pre_vote: bool = True
    check_quorum: bool = True
    logger: Logger = NULL_LOGGER
    message_bytes_max: int = limits.RAFT_MESSAGE_BYTES_MAX
    inflight_messages_max: int = limits.RAFT_INFLIGHT_MESSAGES_MAX
    inflight_bytes_max: int = limits.RAFT_INFLIGHT_BYTES_MAX
    committed_entries_max: int = limits.RAFT_COMMITTED_ENTRIES_MAX
    committed_bytes_max: int = limits.RAFT_COMMITTED_BYTES_MAX
    uncommitted_bytes_max: int = limits.RAFT_UNCOMMITTED_BYTES_MAX
    pending_reads_max: int = limits.RAFT_PENDING_READS_MAX

    def __post_init__(self) -> None:
        if self.id <= 0:
            raise ValueError("id must be positive; 0 is reserved")
        if self.heartbeat_ticks < 1:
            raise ValueError("heartbeat_ticks must be at least 1")
        if self.election_ticks <= self.heartbeat_ticks:
            raise ValueError("election_ticks must be greater than heartbeat_ticks")
        for name in ("message_bytes_max", "committed_entries_max", "committed_bytes_max", "pending_reads_max"):
            if getattr(self, name) < 1:
                raise ValueError(f"{name} must be at least 1")
        if self.inflight_messages_max < 1 or self.inflight_bytes_max < self.message_bytes_max:
            raise ValueError("the inflight window must have room for one message")
        if self.uncommitted_bytes_max < 1:
            raise ValueError("uncommitted_bytes_max must be at least 1")
