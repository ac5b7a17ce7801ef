"""The two servers of the differential suite, one of each for a file.

``DIFFERENTIAL_OURS=genuine`` compares genuine etcd with itself, which shows that everything that has to differ is
masked.
"""

from __future__ import annotations

import os
from collections.abc import Iterator

import pytest

from tests.compatibility.differential.harness import Pair, Side
from tests.support.etcd import GenuineEtcd, newest
from tests.support.processes import NodeProcess


@pytest.fixture(scope="module")
def pair() -> Iterator[Pair]:
    """Both servers, running."""
    ours_is_genuine = os.environ.get("DIFFERENTIAL_OURS") == "genuine"
    with (
        GenuineEtcd(release=newest()) as genuine,
        GenuineEtcd(release=newest()) if ours_is_genuine else NodeProcess() as ours,
    ):
        both = Pair(Side("ours", ours), Side("genuine", genuine))
        yield both
        both.close()
