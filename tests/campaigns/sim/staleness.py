"""The check that a member which falls behind a live leader turns its clients away."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from tests.campaigns.faults.checker import HistoryError

if TYPE_CHECKING:
    from tests.campaigns.sim.host import Process
    from tests.campaigns.sim.network import Network

SILENT_ELECTION_TIMEOUTS_MAX = 5
"""How long a member may apply nothing and still accept watches: its own limit, and time for lost heartbeats."""


@dataclass(slots=True)
class _Observed:
    tick: int = 0
    applied_index: int = 0
    stuck_ticks: int = 0
    is_stale: bool = False


class StalenessCheck:
    """Compares each member with its leader's real state, which the member itself cannot see."""

    def __init__(self, network: Network) -> None:
        self._network = network
        self._observed: dict[Process, _Observed] = {}

    def stepped(self, process: Process) -> None:
        """Check a member once per tick of its own clock.

        Raises:
            HistoryError: it has served stale state for too long.
        """
        engine = process.engine
        seen = self._observed.get(process) or self._observed.setdefault(process, _Observed())
        if seen.tick == engine._ticks:
            return
        seen.tick = engine._ticks
        applied_index = engine.machine.applied_index
        is_stuck = applied_index == seen.applied_index and applied_index < self._committed_by_leader_of(process)
        is_busy = engine.is_mid_entry or engine._installs > 0
        seen.stuck_ticks = seen.stuck_ticks + 1 if is_stuck and not is_busy else 0
        seen.applied_index = applied_index
        is_stale = bool(engine.staleness.reason)
        if is_stale and not seen.is_stale:
            self._network.world.note("stale", process.host.name, engine.staleness.reason)
        seen.is_stale = is_stale
        is_overdue = seen.stuck_ticks > SILENT_ELECTION_TIMEOUTS_MAX * engine.settings.election_ticks
        if is_overdue and not process.service.is_leaderless:
            raise HistoryError(f"{process.host.name} has long been stuck at entry {applied_index}, and accepts watches")

    def _committed_by_leader_of(self, process: Process) -> int:
        host = self._network.hosts.get(process.engine.raft.leader_id)
        if host is None or host.process is None or not host.leads:
            return 0
        log = host.process.engine.raft.log
        return min(log.commit, log.stable)
