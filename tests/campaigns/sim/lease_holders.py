"""Those who hold leases: each takes one, hangs a key on it, keeps it alive for a while, and lets it go or run out.

What a holder may rely on: as long as its renewals are acknowledged, its key is there. What the others may rely on:
some time after the last renewal it is not. With the key a holder guards a value, as with a lock: it writes only if the
key is still of the revision that it made, so whoever lost it cannot write any more (fencing).

Half of the leases are renewed so late that they are checkpointed in between; none may end early for that.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from kvserver.errors import KvError
from kvserver.proto import rpc_pb2
from tests.campaigns.faults.checker import Call, Compare, Event, HistoryError, Put, Request, Revoke
from tests.campaigns.sim.clients import History

LOCKS = [b"lock/%d" % number for number in range(2)]
GRACE_SECONDS = 2
"""Replaces ``limits.LEASE_GRACE_SECONDS``, so that there are short and long leases."""


@dataclass(slots=True)
class Lease:
    """What its holder knows of a lease."""

    id: int
    ttl: int = 0
    renewed: float = 0.0
    """When the last acknowledged renewal was asked for."""
    let_go: float = float("inf")
    """When its holder asked for its end."""

    @property
    def renewal_seconds(self) -> float:
        """How long its holder waits before the next renewal."""
        return self.ttl * (0.7 if self.id % 2 else 0.25)


class Holder:
    """One who takes a lease after the other."""

    def __init__(self, name: str, history: History, leases: dict[int, Lease]) -> None:
        self.name = name
        self._history = history
        self._world = history.world
        self._leases = leases
        self._number = 0
        self._stopped = False
        self._later(self._grant)

    def stop(self) -> None:
        """Take no more leases and let the last one run out."""
        self._stopped = True

    def _later(self, what: Any) -> None:
        if not self._stopped:
            self._world.after(self._world.rng.uniform(0.05, 0.6), what)

    def _grant(self) -> None:
        rng = self._world.rng
        lease = Lease(rng.randrange(1, 1 << 62))
        self._leases[lease.id] = lease
        asked = self._world.now

        def outcome(result: Any) -> None:
            self._world.note("lease", self.name, type(result).__name__)
            if isinstance(result, KvError):
                self._later(self._grant)
                return
            lease.ttl, lease.renewed = result.TTL, asked
            until = self._world.now + rng.uniform(0, 12)
            self._world.after(lease.renewal_seconds, partial(self._renew, lease, until))
            key = rng.choice(LOCKS)
            request = Request((Put(key, self.name.encode(), lease.id),), (Compare(key, "version", 0),))
            self._history.make(self.name, request, partial(self._held, lease, key, until))

        message = rpc_pb2.LeaseGrantRequest(ID=lease.id, TTL=rng.choice((1, 2, 3, 5)))
        self._history.lines.call(self._history.lines.any_host(), "lease_grant", message, outcome)

    def _renew(self, lease: Lease, until: float) -> None:
        if self._world.now > until or self._stopped:
            return
        asked = self._world.now

        def outcome(result: Any) -> None:
            if not isinstance(result, KvError):
                self._world.note("renewed", self.name, result.TTL)
                if not result.TTL:
                    return
                lease.renewed = max(lease.renewed, asked)
            self._world.after(lease.renewal_seconds, partial(self._renew, lease, until))

        message = rpc_pb2.LeaseKeepAliveRequest(ID=lease.id)
        self._history.lines.call(self._history.lines.any_host(), "lease_keepalive", message, outcome)

    def _held(self, lease: Lease, key: bytes, until: float, call: Call | None) -> None:
        """Write what the lock guards, as long as it is held."""
        if call is None or call.answer is None or not call.answer.succeeded or self._world.now > until:
            self._release(lease)
            return
        self._number += 1
        created = call.answer.revision if call.request.compares[0].target == "version" else None
        mine = created if created is not None else call.request.compares[0].expected
        request = Request((Put(b"guarded/" + key, b"%d" % self._number),), (Compare(key, "mod", mine),))
        again = partial(self._held, lease, key, until)
        self._later(lambda: self._history.make(self.name, request, again))

    def _release(self, lease: Lease) -> None:
        if self._world.chance(0.5):
            lease.let_go = self._world.now
            self._history.make(self.name, Request((Revoke(lease.id),)), lambda call: self._later(self._grant))
        else:
            self._later(self._grant)


def check_leases(
    log: Sequence[Event], made_at: dict[int, float], leases: dict[int, Lease], rate_max: float, jumps: Sequence[float]
) -> None:
    """Demand that no lease ended before its time.

    Args:
        log: all events.
        made_at: when each revision was first applied.
        leases: what their holders know.
        rate_max: how fast the fastest clock ran.
        jumps: when clocks jumped ahead; a lease that lived through one may end early.

    Raises:
        HistoryError: one did.
    """
    held: dict[bytes, int] = {}
    for event in log:
        lease = leases.get(held.get(event.key, 0))
        held[event.key] = event.after.lease if event.after is not None else 0
        if event.after is not None or lease is None or not lease.ttl:
            continue
        ended = made_at[event.revision]
        due = lease.renewed + lease.ttl / rate_max
        if ended < min(due, lease.let_go) and not any(lease.renewed <= jump <= ended for jump in jumps):
            raise HistoryError(
                f"{event.key!r} went at {ended:.3f}, but its lease {lease.id} of {lease.ttl} s was renewed at "
                f"{lease.renewed:.3f}"
            )
