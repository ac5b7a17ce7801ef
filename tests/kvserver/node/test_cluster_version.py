"""The version on which a cluster agrees: the lowest of its members', and never lower than before."""

from __future__ import annotations

import pytest

from kvserver.node.core.cluster_version import is_too_old, next_version


@pytest.mark.parametrize(
    ("agreed", "releases", "proposed"),
    [
        ("", ["3.7.4"], "3.7.0"),
        ("", ["3.7.4", "3.7.4", ""], "3.5.0"),
        ("", ["3.7.4", "3.5.1"], "3.5.0"),
        ("3.5.0", ["3.7.4", "3.7.4", ""], ""),
        ("3.5.0", ["3.7.4", "3.7.4", "3.5.1"], ""),
        ("3.5.0", ["3.7.4", "3.7.4", "3.7.0"], "3.7.0"),
        ("3.5.0", ["3.10.1", "3.7.4"], "3.7.0"),
        ("3.7.0", ["3.7.4"], ""),
        ("3.7.0", ["3.5.1"], ""),
    ],
)
def test_cluster_version_is_the_lowest_member_version_and_never_decreases(
    agreed: str, releases: list[str], proposed: str
) -> None:
    assert next_version(agreed, releases) == proposed


def test_only_members_older_than_the_cluster_version_are_rejected() -> None:
    assert is_too_old("3.5.1", "3.7.0")
    assert not is_too_old("3.5.1", "3.5.0")
    assert not is_too_old("3.5.1", "")
    assert not is_too_old("3.10.0", "3.7.0")
