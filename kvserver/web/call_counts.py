"""Counts the gateway's calls for ``/metrics``, where they are added to those of gRPC, as in etcd.

etcd's gateway is a gRPC client of its own server. So a request counts only once it has been decoded, and its size is
that of the protobuf message, not of the JSON.
"""

from __future__ import annotations

from collections import defaultdict

from kvserver.web.exchange import Exchange


class CallCounts:
    """The counters of one RPC. Hot path: updated by every call (benchmark ``gateway``).

    Attributes:
        started: calls started.
        handled: calls completed, by status code.
        messages_received: request messages.
        messages_sent: response messages.
        bytes_received: the size of the request messages, except for those whose connection counts its own traffic.
        bytes_sent: the same for the response messages.
    """

    __slots__ = ("bytes_received", "bytes_sent", "handled", "messages_received", "messages_sent", "started")

    def __init__(self) -> None:
        self.started = 0
        self.handled: defaultdict[int, int] = defaultdict(int)
        self.messages_received = 0
        self.messages_sent = 0
        self.bytes_received = 0
        self.bytes_sent = 0

    def count_request(self, exchange: Exchange, size: int) -> None:
        """Count a request message."""
        self.messages_received += 1
        if not exchange.counts_traffic:
            self.bytes_received += size

    def count_response(self, exchange: Exchange, size: int) -> None:
        """Count a response message."""
        self.messages_sent += 1
        if not exchange.counts_traffic:
            self.bytes_sent += size
