"""Small and unequal budgets, and a producer that fills them again and again."""

from __future__ import annotations

from random import Random

from kvserver import limits
from tests.campaigns.faults.checker import Call, Delete, Put, Request
from tests.campaigns.sim.clients import History

STORE_SHARE = 0.002
"""Replaces ``limits.MEMORY_STORE_SHARE``, so that the smallest memory budget leaves the store 33 kB."""

_REJECTIONS = 12
"""How often the producer is rejected before it deletes its keys."""


def draw_budget(rng: Random) -> dict[str, int]:
    """Return the flags of one member: for some the quota is the limit, for others the memory."""
    return {
        "quota_backend_bytes": rng.choice((25_000, 40_000, 1_000_000)),
        "memory_budget_bytes": limits.MEMORY_BUDGET_BYTES_MIN + rng.choice((0, 8, 24)) * 1024 * 1024,
    }


class Filler:
    """Puts new keys until it has been rejected several times, deletes them, and starts again."""

    def __init__(self, name: str, history: History) -> None:
        self.name = name
        self._history = history
        self._world = history.world
        self._number = 0
        self._rejections = 0
        self._stopped = False
        self._next(None)

    def stop(self) -> None:
        """Delete the keys, and put no more."""
        self._stopped = True

    def _next(self, call: Call | None) -> None:
        self._rejections += call is None
        self._world.after(self._world.between(0, 0.1), self._act)

    def _act(self) -> None:
        if self._stopped or self._rejections >= _REJECTIONS:
            self._history.make(self.name, Request((Delete(b"fill/", b"fill0"),)), self._deleted)
            return
        self._number += 1
        put = Put(b"fill/%d" % self._number, bytes(self._world.rng.choice((50, 500, 1500))))
        older = Delete(b"fill/%d" % self._world.rng.randrange(self._number))
        self._history.make(self.name, Request(self._world.rng.choice(((put,), (put,), (put, older)))), self._next)

    def _deleted(self, call: Call | None) -> None:
        is_done = call is not None and call.answer is not None
        if is_done:
            self._rejections = 0
        if not (is_done and self._stopped):
            self._next(call)
