"""The Raft consensus algorithm as a sans-I/O state machine. :class:`RawNode` is the API, :class:`Ready` its only
output.

This package uses no clocks, sockets, disks, threads or event loops, and the random source and logger are injected. Its
output depends only on its input, so every run is reproducible.

Start with ``core.py``.
"""

from __future__ import annotations

from kvserver.raft.confchange import ConfChange, ConfChangeSingle, ConfChangeTransition, ConfChangeType
from kvserver.raft.config import Config, Logger, Rng
from kvserver.raft.errors import (
    ConfChangeError,
    ConfChangePendingError,
    InvariantError,
    NotLeaderError,
    ProposalDroppedError,
    RaftError,
    RolledBackError,
    TransferringError,
    UncommittedLimitError,
)
from kvserver.raft.messages import (
    Acknowledged,
    ConfState,
    Entry,
    EntryType,
    HardState,
    InitialState,
    Message,
    MessageType,
    ReadState,
    Ready,
    Role,
    Snapshot,
    SoftState,
)
from kvserver.raft.rawnode import RawNode, Status
from kvserver.raft.tracker import ProgressState, ProgressStatus

__all__ = [
    "Acknowledged",
    "ConfChange",
    "ConfChangeError",
    "ConfChangePendingError",
    "ConfChangeSingle",
    "ConfChangeTransition",
    "ConfChangeType",
    "ConfState",
    "Config",
    "Entry",
    "EntryType",
    "HardState",
    "InitialState",
    "InvariantError",
    "Logger",
    "Message",
    "MessageType",
    "NotLeaderError",
    "ProgressState",
    "ProgressStatus",
    "ProposalDroppedError",
    "RaftError",
    "RawNode",
    "ReadState",
    "Ready",
    "Rng",
    "Role",
    "RolledBackError",
    "Snapshot",
    "SoftState",
    "Status",
    "TransferringError",
    "UncommittedLimitError",
]
