"""Key layout of the primitives that have a root. Barriers, latches and counters keep keys under their own name."""

from __future__ import annotations

from recipes.locks.keys import CONTENDER_PATTERN

GROUPS = "groups/"
RATE_LIMITS = "limits/"
LIMIT_WINDOWS = "limits.windows/"
PARTITIONS = "partitions/"

PARTITIONS_MAX = 4096
"""Maximum partitions per group. Each costs its owner one key and two watches."""

# These keys are relative to a partitioner's prefix.
COUNT = "count"
ASSIGNMENT = "assignment"
LEADER = "leader"
MEMBERS = "members/"
MEMBER_METADATA = "metadata/"
PARTITION_CLAIMS = "claims/"

PARTITIONER_PATTERNS = {
    PARTITIONS: rf"/(?P<count>{COUNT})|/(?P<claims>(?:{LEADER}|{PARTITION_CLAIMS}\d+)/{CONTENDER_PATTERN})"
}
"""By root: matches what follows ``<root><name>``."""

PARTITIONER_BOOKKEEPING = rf"{PARTITIONS}[^/]+/{ASSIGNMENT}\Z"
"""Matches the key that a rebalance overwrites."""


def partitioner_base(name: str) -> str:
    """Return the prefix of all keys of a partitioner."""
    return f"{PARTITIONS}{name}/"
