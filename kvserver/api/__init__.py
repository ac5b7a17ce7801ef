"""The gRPC services: decode and validate a request, call the node's facade, and respond.

There is one module per service. A handler depends only on the facade (``kvserver.node.service``), the messages and its
connection. It uses ``respond`` and ``fail`` (unary) or ``send``, ``finish`` and ``buffered_bytes`` (streams), so any
object with these methods can drive it. As in etcd, stateless validation happens here, before anything is proposed.
Checks that depend on the state belong to the state machine.

Not in this package: state that outlives a call (except open streams), Raft, disks and HTTP/2.

Start with ``kv.py``.
"""

from kvserver.api.methods import build_methods

__all__ = ["build_methods"]
