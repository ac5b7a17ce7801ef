"""The internal API of a client: what other packages of ``recipes`` need, and applications do not.

These are functions rather than methods, so that the classes show only their public API. Other packages also read two
attributes of a client:

- ``_core``: the state that it shares with its namespaced views, and the key of per-connection caches. Read it at each
  use, because a service's client has a separate core for each event loop.
- ``_problems``: the problems of its recipes. A service's client has one list for all event loops.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from recipes.client.read_verifier import ExpectedRead
from recipes.client.transport.store_identity import StoreMark

if TYPE_CHECKING:
    from kvserver.proto import kv_pb2
    from recipes.client.client import Client
    from recipes.client.types import RangeResult, TxnResult

__all__ = ["ExpectedRead", "create_revisions", "outage_note", "raw_records", "store_mark"]


def outage_note(client: Client) -> str:
    """Return the clause that ends a timeout's message: why the client has no connection, or nothing if it has one."""
    return client._core.channel.outage_note


def raw_records(found: RangeResult) -> list[kv_pb2.KeyValue]:
    """Return a range's protobuf messages, whose keys include the namespace. For hot paths."""
    return found._raw.kvs[:]


def create_revisions(found: RangeResult) -> dict[str, int]:
    """Return the keys of a range with their create revisions. Hot path: avoids creating an object per key."""
    cut = found._cut
    return {raw.key[cut:].decode("utf-8", "surrogateescape"): raw.create_revision for raw in found._raw.kvs[:]}


def store_mark(result: RangeResult | TxnResult) -> StoreMark:
    """Return the cluster ID and the revision of the store that has sent a response."""
    return StoreMark.of(result._raw.header)
