"""What a member serves to its clients: the ports, the JSON gateway, health, metrics, version.

The data path: ``listener`` accepts and recognises the protocol -> HTTP/2 sockets go to ``wire``, which hands what is
not gRPC to ``http2``; HTTP/1.1 sockets go to ``connections``: plain requests are read and answered on the bare socket
(``direct``), all others by Tornado (``http1``) -> ``exchange`` (one request and its answer) -> ``site`` (which page or
RPC) -> ``pages``, or ``gateway``: the RPC handlers of ``api``, called with an exchange in the place of a gRPC
connection, between ``jsonpb`` and ``gojson``; large answers go through ``slices``.
``server`` puts them together.
"""

from kvserver.web.listener import ListenError
from kvserver.web.server import WebServer

__all__ = ["ListenError", "WebServer"]
