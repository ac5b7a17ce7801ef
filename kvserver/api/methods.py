"""The gRPC server's routing table: the methods of all services, by path."""

from __future__ import annotations

from kvserver.api import auth, cluster, election, health, kv, lease, lock, maintenance, watch
from kvserver.node.service import NodeService
from kvserver.wire.server import StreamMethod, UnaryMethod


def build_methods(node: NodeService) -> dict[bytes, UnaryMethod | StreamMethod]:
    """Return the methods of all services, bound to a node's facade."""
    return {
        **kv.methods(node),
        **watch.methods(node),
        **lease.methods(node),
        **cluster.methods(node),
        **maintenance.methods(node),
        **auth.methods(node),
        **lock.methods(node),
        **election.methods(node),
        **health.methods(node),
    }
