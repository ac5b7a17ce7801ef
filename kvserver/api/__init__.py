"""The gRPC services: decode and validate a request, call the node's facade, and respond.

There is one module per service. A handler depends only on the facade (``kvserver.node.service``), the messages and its
connection. It uses ``respond`` and ``fail`` (unary) or ``send``, ``finish`` and ``buffered_bytes`` (streams), so any
object with these methods can drive it. As in etcd, stateless validation happens here, before anything is proposed.
Checks that depend on the state belong to the state machine.

Not in this package: state that outlives a call (except open streams), Raft, disks and HTTP/2.

Start with ``kv.py``.
"""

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
