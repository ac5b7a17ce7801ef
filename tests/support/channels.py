"""Waiting for a channel of grpcio.

Its own ``channel_ready_future`` starts a thread that raises now and then when the channel is closed soon after.
"""

from __future__ import annotations

import grpc


def is_reached(channel: grpc.Channel, seconds_max: float) -> bool:
    """Return whether the server answers a health check in time, be it with a refusal."""
    try:
        channel.unary_unary("/grpc.health.v1.Health/Check")(b"", timeout=seconds_max, wait_for_ready=True)
    except grpc.RpcError as error:
        return error.code() not in (grpc.StatusCode.DEADLINE_EXCEEDED, grpc.StatusCode.UNAVAILABLE)
    return True
