"""The peer transport: the peer port, the connections between members, and their wire protocol.

Start with ``network.py``.
"""

from __future__ import annotations

from kvserver.peer.identity import Identity
from kvserver.peer.member_list import fetch_view
from kvserver.peer.network import Network
from kvserver.peer.port import Pages

__all__ = ["Identity", "Network", "Pages", "fetch_view"]
