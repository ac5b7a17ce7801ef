"""The version on which the members agree: the lowest of theirs, decided by the leader, and never lowered.

While members of two releases are in one cluster, everybody writes what the older release understands, and each member
can go back to it. Once the last one runs the new release the version grows; from then on older members are refused.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from kvserver.version import OLDEST_CLUSTER_VERSION, cluster_version_of, rank

USERS_VERSION = "3.7.0"
"""The first cluster version whose members know users and roles."""

FORMAT_4_VERSION = "3.7.0+4"
"""The first one whose members know space budgets, the reserve and lease checkpoints."""

ReleaseOf = Callable[[int], str]
"""Returns the release that a member runs, as far as is known; empty if it has not been heard of."""


def next_version(agreed: str, releases: Iterable[str]) -> str:
    """Return the cluster version to propose; empty when the one agreed on stays.

    Args:
        agreed: the present one; empty in a cluster that has none yet.
        releases: what the members run, learners too; empty for one that has not been heard of, which decides nothing.

    >>> next_version("3.5.0", ["3.7.4", "3.7.4"]), next_version("3.5.0", ["3.7.4", "3.5.1"])
    ('3.7.0', '')
    >>> next_version("", ["3.7.4", ""]), next_version("3.7.0", ["3.5.1"])
    ('3.5.0', '')
    """
    known = list(releases)
    lowest = OLDEST_CLUSTER_VERSION
    if all(known):
        lowest = cluster_version_of(min(known, key=rank))
    return lowest if not agreed or rank(lowest) > rank(agreed) else ""


def knows_users(agreed: str) -> bool:
    """Return whether all members of a cluster that agreed on a version know users, and who asks for an entry.

    >>> knows_users(""), knows_users("3.5.0"), knows_users("3.7.0")
    (False, False, True)
    """
    return not is_too_old(agreed or OLDEST_CLUSTER_VERSION, USERS_VERSION)


def knows_format_4(agreed: str) -> bool:
    """Return whether the entry kinds and snapshot fields of data format 4 may be used.

    >>> knows_format_4(""), knows_format_4("3.7.0"), knows_format_4("3.7.0+4")
    (False, False, True)
    """
    return not is_too_old(agreed or OLDEST_CLUSTER_VERSION, FORMAT_4_VERSION)


def can_know_users(releases: Iterable[str]) -> bool:
    """Return whether members may come to know users as they are: none is known to run an older release.

    Args:
        releases: what the members run; empty for one that has not been heard of.

    >>> can_know_users(["3.7.4", ""]), can_know_users(["3.7.4", "", "3.5.1"])
    (True, False)
    """
    return not any(release and is_too_old(release, USERS_VERSION) for release in releases)


def is_too_old(release: str, agreed: str) -> bool:
    """Return whether a member of a release may no longer take part in a cluster that agreed on a version."""
    return bool(agreed) and rank(release) < rank(agreed)
