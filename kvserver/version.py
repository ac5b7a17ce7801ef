"""The versions that a node tells: its own, and the etcd release whose behaviour it follows.

Clients and tools parse the etcd version to choose features, so it names a release that the differential tests compare
with. The *cluster version* is what all members understand: ``3.7.0`` for members of 3.7.4. It only grows; see
``node.core.cluster_version``. Between members a version also carries the data format, from format 4 on, as build
metadata: ``3.7.0+4``. Releases before that ignore the suffix, and clients never see it.
"""

from __future__ import annotations

from kvserver import __version__

KVSERVER_VERSION = __version__
ETCD_VERSION = "3.7.4"
DATA_FORMAT = 4
PEER_VERSION = f"{ETCD_VERSION}+{DATA_FORMAT}"
"""The release that this member reports to the other members."""

OLDEST_CLUSTER_VERSION = "3.5.0"
"""What the oldest release says that a member can share a cluster with."""


def cluster_version_of(release: str) -> str:
    """Return the newest cluster version that a release understands.

    >>> cluster_version_of("3.7.4"), cluster_version_of("3.7.4+4")
    ('3.7.0', '3.7.0+4')
    """
    major, minor = numbers(release)
    _, plus, data_format = release.partition("+")
    return f"{major}.{minor}.0{plus}{data_format}"


def rank(version: str) -> tuple[int, int, int]:
    """Return what orders versions between members: major, minor, and the data format if there is one.

    >>> rank("3.7.4") < rank("3.7.0+4") < rank("3.8.0+4")
    True

    Raises:
        ValueError: it is no version.
    """
    return *numbers(version), int(version.partition("+")[2] or 0)


def for_clients(version: str) -> str:
    """Return a version without its data format.

    >>> for_clients("3.7.0+4")
    '3.7.0'
    """
    return version.partition("+")[0]


def numbers(version: str) -> tuple[int, int]:
    """Return a version's major and minor number, which alone decide about features.

    >>> numbers("3.10.1") > numbers("3.9.0")
    True

    Raises:
        ValueError: it is no version.
    """
    major, minor, *_ = version.split(".")
    return int(major), int(minor)


def version_page(agreed: str) -> dict[str, str]:
    """Return what ``/version`` says.

    Args:
        agreed: the cluster version; empty when there is none yet.
    """
    cluster = for_clients(agreed) or "not_decided"
    return {"etcdserver": ETCD_VERSION, "etcdcluster": cluster, "storage": cluster, "kvserver": KVSERVER_VERSION}
