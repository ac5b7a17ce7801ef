"""The encoded header of a response."""

from __future__ import annotations

from kvserver.proto.rpc_pb2 import ResponseHeader


def header(revision: int) -> bytes:
    body = ResponseHeader(cluster_id=1, revision=revision).SerializeToString()
    return b"\x0a" + bytes((len(body),)) + body
