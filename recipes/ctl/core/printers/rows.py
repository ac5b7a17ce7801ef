"""The columns that the simple and the table format share."""

from __future__ import annotations

from collections.abc import Sequence

from kvserver.proto import rpc_pb2
from recipes.ctl.core.gotext import format_duration, human_bytes
from recipes.ctl.core.printers.base import FileStatus, Hashes, Health, Statuses

Rows = list[list[str]]

MEMBER_HEADER = ["ID", "Status", "Name", "Peer Addrs", "Client Addrs", "Is Learner"]
HEALTH_HEADER = ["endpoint", "health", "took", "error"]
STATUS_HEADER = [
    "endpoint",
    "ID",
    "version",
    "storage version",
    "db size",
    "in use",
    "percentage not in use",
    "quota",
    "is leader",
    "is learner",
    "raft term",
    "raft index",
    "raft applied index",
    "errors",
    "downgrade target version",
    "downgrade enabled",
]
HASH_HEADER = ["endpoint", "hash", "hash revision"]
FILE_STATUS_HEADER = ["hash", "revision", "total keys", "total size", "version"]
FILE_HASH_HEADER = ["hash", "hash revision", "compact revision"]


def format_bool(value: bool) -> str:
    """Format a boolean as Go does."""
    return "true" if value else "false"


def member_rows(response: rpc_pb2.MemberListResponse) -> Rows:
    """Return one row per member."""
    return [
        [
            f"{member.ID:x}",
            "started" if member.name else "unstarted",
            member.name,
            ",".join(member.peerURLs),
            ",".join(member.clientURLs),
            format_bool(member.isLearner),
        ]
        for member in response.members
    ]


def health_rows(healths: Sequence[Health]) -> Rows:
    """Return one row per endpoint."""
    return [[h.endpoint, format_bool(h.healthy), format_duration(h.took_nanoseconds), h.error] for h in healths]


def status_rows(statuses: Statuses) -> Rows:
    """Return one row per endpoint."""
    return [
        [
            endpoint,
            f"{status.header.member_id:x}",
            status.version,
            status.storageVersion,
            human_bytes(status.dbSize),
            human_bytes(status.dbSizeInUse),
            f"{100 - status.dbSizeInUse * 100 // max(1, status.dbSize)}%",
            human_bytes(status.dbSizeQuota),
            format_bool(status.leader == status.header.member_id),
            format_bool(status.isLearner),
            str(status.raftTerm),
            str(status.raftIndex),
            str(status.raftAppliedIndex),
            ", ".join(status.errors),
            status.downgradeInfo.targetVersion,
            format_bool(status.downgradeInfo.enabled),
        ]
        for endpoint, status in statuses
    ]


def hash_rows(hashes: Hashes) -> Rows:
    """Return one row per endpoint."""
    return [[endpoint, str(response.hash), str(response.hash_revision)] for endpoint, response in hashes]


def file_status_row(status: FileStatus) -> list[str]:
    """Return the row of a snapshot file."""
    return [
        f"{status.hash:x}",
        str(status.revision),
        str(status.total_keys),
        human_bytes(status.total_bytes),
        status.version,
    ]
