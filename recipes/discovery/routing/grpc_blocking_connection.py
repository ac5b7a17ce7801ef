"""The connectivity of blocking grpcio channels, whose public API offers it only through ``subscribe()``."""

from __future__ import annotations

import sys
import threading
import time
import weakref
from collections.abc import Callable, Sequence
from typing import Any

from recipes._runtime.callables import call_listener
from recipes.client.lease_clock import now
from recipes.discovery.routing.extras import requires_extra
from recipes.discovery.routing.grpc_call import Destination
from recipes.discovery.routing.grpc_pool import STATE_POLL_SECONDS, InstanceConnection, State

with requires_extra("grpc"):
    import grpc

UNSUBSCRIBE_SECONDS = 0.1
"""grpcio's polling thread prints a ``ValueError`` if its channel is closed between two polls, and cannot be joined."""

STATE_DELAY_SECONDS_MAX = 1.0
"""How late a subscription is expected to report a change of state."""


class _Connectivity:
    """The state that a subscription last reported.

    Through it, grpcio's polling thread keeps the channel alive. Otherwise the channel would be finalized when the
    interpreter exits, and wait forever for that thread.
    """

    def __init__(self, channel: Any) -> None:
        self.channel = channel
        self.state = State.IDLE
        self.is_lost = False
        self.changed = threading.Condition()

    def update(self, state: Any) -> None:
        with self.changed:
            if self.state is State.SHUTDOWN:
                return
            if self.state is not State.IDLE:
                self.is_lost |= self.state is State.READY or state is State.IDLE
            self.state = state
            self.changed.notify_all()


class BlockingConnection(InstanceConnection):
    """A blocking channel that connects immediately.

    It is replaced once it has lost its connection, since a subscription takes up to 200 ms to start another connect.
    """

    def __init__(self, target: str, credentials: Any, options: list[tuple[str, Any]]) -> None:
        if credentials is None:
            super().__init__(grpc.insecure_channel(target, options), target)
        else:
            super().__init__(grpc.secure_channel(target, credentials, options), target)
        self._connectivity = _Connectivity(self.channel)
        self.channel.subscribe(self._connectivity.update, try_to_connect=True)
        weakref.finalize(self, self.channel.unsubscribe, self._connectivity.update).atexit = False

    def state(self, try_to_connect: bool = False) -> Any:
        return self._connectivity.state

    @property
    def is_reusable(self) -> bool:
        # grpcio only polls the channel's state, so it can miss that the channel connected and became idle again. A
        # channel that still looks idle long after the connection attempt began is therefore replaced.
        is_stuck = self.state() is State.IDLE and now() - self.connecting_since > STATE_DELAY_SECONDS_MAX
        return not (self._connectivity.is_lost or is_stuck)

    def wait_until_settled(self, seconds: float) -> None:
        """Wait until the connect has succeeded or failed, for at most this long."""
        connectivity = self._connectivity
        pending = (State.IDLE, State.CONNECTING)
        with connectivity.changed:
            connectivity.changed.wait_for(lambda: connectivity.is_lost or connectivity.state not in pending, seconds)

    def proves_unsent(self, error: Any) -> bool:
        """Return whether a call failed to connect, because the subscription reported a lost connection too late.

        A server may forward the same details from a call of its own, so the channel's state has to confirm them.
        """
        details = error.details() or ""
        port = self.target.rpartition(":")[2]
        if not details.startswith("failed to connect to all addresses") or f":{port}:" not in details:
            return False
        with self._connectivity.changed:
            return self._connectivity.changed.wait_for(
                lambda: self.state() is State.TRANSIENT_FAILURE, STATE_DELAY_SECONDS_MAX
            )

    def unsubscribe(self) -> None:
        """Stop following the state, and wake the calls that wait for it."""
        self.channel.unsubscribe(self._connectivity.update)
        self._connectivity.update(State.SHUTDOWN)

    def close_soon(self) -> None:
        threading.Thread(target=close_all, args=([self],), name="recipes-grpc-close", daemon=True).start()


def close_all(connections: Sequence[BlockingConnection]) -> None:
    """Close connections, which cancels their calls."""
    # During interpreter shutdown, grpcio's polling threads no longer run, so the channels are left open.
    if sys.is_finalizing():
        return
    for connection in connections:
        connection.unsubscribe()
    if connections:
        time.sleep(UNSUBSCRIBE_SECONDS)
    for connection in connections:
        connection.channel.close()


def report_states(
    destination: Destination[BlockingConnection],
    callback: Callable[[Any], object],
    try_to_connect: bool,
    stop: threading.Event,
) -> None:
    """Call ``callback`` with the state of a service's pool and with each change, until ``stop`` is set."""
    reported = None
    while not stop.is_set():
        state = destination.pool.state()
        if state is not reported:
            reported = state
            call_listener(f"service {destination.host}: the listener", callback, state, recipe="discovery")
        try_to_connect = try_to_connect and state is not State.READY
        if try_to_connect and not stop.is_set():
            upstream = destination.resolver.resolve_blocking(destination.host)
            if upstream is not None and not stop.is_set():
                destination.pool.connect_all(upstream)
        stop.wait(STATE_POLL_SECONDS)
