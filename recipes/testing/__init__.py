"""A test harness for code that uses the recipes: an in-process node, a local cluster and fault injection.

With pytest, ``pytest_plugins = ["recipes.testing.plugin"]`` provides fixtures such as ``kv`` and ``sync_kv``. Injected
faults are real (a revoked lease, a dropped connection, a killed member) and take effect immediately.

To read the source, start with ``plugin.py``.
"""

from recipes.testing.cluster import ClusterMember, EmbeddedCluster
from recipes.testing.faults import compact, drop_connection, expire_session, pause_session, resume_session
from recipes.testing.node import EmbeddedNode
from recipes.testing.proxy import FaultProxy
from recipes.testing.service_harness import ServiceHarness

__all__ = [
    "ClusterMember",
    "EmbeddedCluster",
    "EmbeddedNode",
    "FaultProxy",
    "ServiceHarness",
    "compact",
    "drop_connection",
    "expire_session",
    "pause_session",
    "resume_session",
]
