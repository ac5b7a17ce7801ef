"""The versions that a node reports: its own, and the etcd release that it is compatible with.

Clients and tools select features by the etcd version, so it names a release covered by the differential tests. The
*cluster version* is the version that all members support: ``3.7.0`` for members running 3.7.4. It never decreases; see
``node.core.cluster_version``. Since data format 4, versions exchanged between members carry the format as build
metadata: ``3.7.0+4``. Clients never see that suffix.
"""

from __future__ import annotations

from kvserver import __version__

KVSERVER_VERSION = __version__
ETCD_VERSION = "3.7.4"
DATA_FORMAT = 5
PEER_VERSION = f"{ETCD_VERSION}+{DATA_FORMAT}"
"""The release that this member reports to the other members."""

OLDEST_CLUSTER_VERSION = "3.5.0"
"""The cluster version that is assumed until the leader has set one. It corresponds to data format 1."""


def cluster_version_of(release: str) -> str:
    """Return the newest cluster version that a release understands.

    >>> cluster_version_of("3.7.4"), cluster_version_of("3.7.4+4")
    ('3.7.0', '3.7.0+4')
    """
    major, minor = numbers(release)
    _, plus, data_format = release.partition("+")
    return f"{major}.{minor}.0{plus}{data_format}"


def rank(version: str) -> tuple[int, int, int]:
    """Return a sort key for member versions: major, minor, and the data format if present.

    >>> rank("3.7.4") < rank("3.7.0+4") < rank("3.8.0+4")
    True

    Raises:
        ValueError: The string is not a version.
    """
    return *numbers(version), data_format_of(version)


def data_format_of(version: str) -> int:
    """Return the data format that a version names, or 0 if it is from before format 4.

    >>> data_format_of("3.7.0+5"), data_format_of("3.7.0")
    (5, 0)
    """
    return int(version.partition("+")[2] or 0)


def for_clients(version: str) -> str:
    """Return a version without its data format.

    >>> for_clients("3.7.0+4")
    '3.7.0'
    """
    return version.partition("+")[0]


def numbers(version: str) -> tuple[int, int]:
    """Return the major and minor number, which alone determine the available features.

    >>> numbers("3.10.1") > numbers("3.9.0")
    True

    Raises:
        ValueError: The string is not a version.
    """
    major, minor, *_ = version.split(".")
    return int(major), int(minor)


def version_page(agreed: str) -> dict[str, str]:
    """Return the body of the ``/version`` endpoint.

    Args:
        agreed: The cluster version, or "" if not decided yet.
    """
    cluster = for_clients(agreed) or "not_decided"
    return {"etcdserver": ETCD_VERSION, "etcdcluster": cluster, "storage": cluster, "kvserver": KVSERVER_VERSION}
