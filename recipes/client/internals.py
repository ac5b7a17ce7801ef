"""The internal API of a client: what other packages of ``recipes`` need, and applications do not.

These are functions rather than methods, so that ``Client`` shows only its public API. Call them at each use instead of
keeping a result: a service's client has a separate core for each event loop.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from kvserver.proto import kv_pb2
    from recipes._base.problem import ProblemList
    from recipes.client.core import Core
    from recipes.client.transport.watch import WatchHub
    from recipes.client.types import RangeResult


class HasCore(Protocol):
    """A client. Modules that ``Client`` itself imports use these functions too, so this one cannot import it."""

    @property
    def _core(self) -> Core: ...


class HasProblems(Protocol):
    """A client, for the same reason."""

    @property
    def _problems(self) -> ProblemList: ...


def problems_of(client: HasProblems) -> ProblemList:
    """Return the problems of the recipes on a client. A service's client has one list for all event loops."""
    return client._problems


def core_of(client: HasCore) -> Core:
    """Return the state that a client shares with its namespaced views. Also the key of per-connection caches."""
    return client._core


def default_timeout(client: HasCore) -> float:
    """Return the timeout of a call that specifies none, in seconds."""
    return client._core.config.timeout_seconds


def is_client_closed(client: HasCore) -> bool:
    """Return whether the client was closed. Background work then stops, and its failures are not worth logging."""
    return client._core.channel.closed


def watch_hub(client: HasCore) -> WatchHub:
    """Return the hub that multiplexes the client's watches. It takes raw keys, and delivers events to a sink."""
    return client._core.watches


def raw_records(found: RangeResult) -> list[kv_pb2.KeyValue]:
    """Return a range's protobuf messages, whose keys include the namespace. For hot paths."""
    return found._raw.kvs[:]


def create_revisions(found: RangeResult) -> dict[str, int]:
    """Return the keys of a range with their create revisions. Hot path: avoids creating an object per key."""
    cut = found._cut
    return {raw.key[cut:].decode("utf-8", "surrogateescape"): raw.create_revision for raw in found._raw.kvs[:]}
