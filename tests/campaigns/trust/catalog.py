"""The campaigns, in the order of the table and sized for two cores."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, auto


class Lane(Enum):
    """The lanes run in parallel, each with one campaign at a time."""

    BUSY = auto()
    """In real time, under load."""
    WAITING = auto()
    """In real time, mostly waiting for timers."""
    SIMULATED = auto()
    """In virtual time, and therefore at the lowest priority."""


@dataclass(frozen=True)
class Campaign:
    """A row of the table. The command must print a summary, and exit with 0 only if the guarantee held."""

    name: str
    guarantee: str
    command: str
    lane: Lane
    timeout_seconds: float = 1800


CAMPAIGNS = [
    Campaign(
        "robustness",
        "[Reads and writes are linearizable, and watches miss nothing](#linearizability-tests)",
        "python -m tests.foreign.robustness --runs 26 --jobs 1 --folder build/trust/robustness",
        Lane.BUSY,
    ),
    Campaign(
        "kills",
        "An acknowledged write survives `kill -9`",
        "python -m tests.campaigns.faults --rounds 10 --seed 7",
        Lane.BUSY,
    ),
    Campaign(
        "failover",
        "An acknowledged write survives the loss of the leader",
        "python -m tests.integration --kills 5 --seed 7",
        Lane.BUSY,
    ),
    Campaign(
        "raft",
        "[Raft stays safe when messages, writes and crashes are reordered](#raft-explorer)",
        "python -m tests.campaigns.raft_explorer --seconds 1200",
        Lane.SIMULATED,
        timeout_seconds=7200,  # Its seconds are CPU time, of which this lane gets the least.
    ),
    Campaign(
        "sim",
        "A cluster survives power losses, disk faults and clock skew",
        "python -m tests.campaigns.sim --seeds 100 --processes 1",
        Lane.SIMULATED,
    ),
    Campaign(
        "sim-mutants",
        "The cluster simulation detects bugs",
        "python -m tests.campaigns.sim --mutants",
        Lane.SIMULATED,
    ),
    Campaign(
        "forming",
        "Bootstrap and member replacement cause no split brain",
        "python -m tests.campaigns.sim.forming --seeds 5000",
        Lane.SIMULATED,
    ),
    Campaign(
        "forming-mutants",
        "The bootstrap simulation detects bugs",
        "python -m tests.campaigns.sim.forming --mutants",
        Lane.SIMULATED,
    ),
    Campaign(
        "healing",
        "A cluster heals after partitions and lost, rolled-back or cloned disks",
        "python -m tests.cluster.trials",
        Lane.WAITING,
    ),
    Campaign(
        "fuzz",
        "[Malformed input does not crash or hang the server's parsers](#fuzzing)",
        "python -m tests.campaigns.fuzz --seconds 20 --seed 7",
        Lane.BUSY,
    ),
    Campaign(
        "chaos",
        "[The recipes keep their guarantees under faults](#chaos-campaign)",
        "python -m tests.campaigns.chaos --seconds 300 --seed 7",
        Lane.BUSY,
    ),
    Campaign(
        "chaos-etcd",
        "The recipes also keep them on etcd",
        "python -m tests.campaigns.chaos --seconds 120 --seed 7 --server etcd",
        Lane.BUSY,
    ),
    Campaign(
        "network",
        "[The recipes recover from network faults within seconds](#network-faults)",
        "python -m tests.campaigns.network --page tests/campaigns/network/RESULTS.md",
        Lane.BUSY,
    ),
    Campaign(
        "model-tasks",
        "[Tasks make progress under faults](#model-test)",
        "python -m tests.campaigns.engine_model tasks --seeds 300",
        Lane.SIMULATED,
    ),
    Campaign(
        "model-pubsub",
        "Pub/sub accounts for every message through deploys",
        "python -m tests.campaigns.engine_model pubsub --seeds 300",
        Lane.SIMULATED,
    ),
    Campaign(
        "model-config",
        "Each process uses the intended configuration or reports a problem",
        "python -m tests.campaigns.engine_model config --seeds 300",
        Lane.SIMULATED,
    ),
    Campaign(
        "model-discovery",
        "Discovery converges on the healthy instances",
        "python -m tests.campaigns.engine_model discovery --seeds 300",
        Lane.SIMULATED,
    ),
    Campaign(
        "model-locks",
        "Locks and elections keep their limits through deploys",
        "python -m tests.campaigns.engine_model locks --seeds 300",
        Lane.SIMULATED,
    ),
    Campaign(
        "fencing",
        "A former holder's guarded write is rejected",
        "python -m tests.recipes.paused --rounds 200",
        Lane.WAITING,
    ),
    Campaign(
        "kvctl-lock",
        "A program under `kvctl lock` ends before the next begins",
        "python -m tests.recipes.tools.ctl.process.trials --trials 100",
        Lane.WAITING,
    ),
    Campaign(
        "calls",
        "Idempotent calls survive restarts and kills, and no POST arrives twice",
        "python -m tests.campaigns.calls --callers 50",
        Lane.BUSY,
    ),
    Campaign(
        "storage-soak",
        "[Storage needs no operator](#storage-soak)",
        "python -m tests.campaigns.storage_soak --budget-mib 4 --times 50 --seed 7",
        Lane.BUSY,
    ),
    Campaign(
        "storage-recovery",
        "A cluster recovers from a full store or disk",
        "python -m tests.campaigns.storage_soak.recovery --seed 7",
        Lane.BUSY,
    ),
    Campaign(
        "ageing",
        "[Nothing grows with instances and names that are gone](#ageing)",
        "python -m tests.campaigns.ageing --seed 7",
        Lane.BUSY,
    ),
    Campaign(
        "frameworks",
        "Under application servers, nothing runs twice",
        "python -m tests.campaigns.frameworks",
        Lane.WAITING,
    ),
    Campaign(
        "outbox",
        "[Every committed event takes effect once, in its key's order](#outbox-campaign)",
        "python -m tests.campaigns.outbox --seconds 60 --seed 7",
        Lane.WAITING,
    ),
    Campaign(
        "outbox-planted",
        "The outbox campaign detects bugs",
        "python -m tests.campaigns.outbox --planted --seed 7",
        Lane.BUSY,
    ),
    Campaign(
        "wagtail",
        "Wagtail runs on the Django backend, on PostgreSQL with `ATOMIC_REQUESTS`; with the outbox, it loses no job",
        "python -m tests.campaigns.wagtail_site",
        Lane.BUSY,
    ),
    Campaign(
        "embedded-kills",
        "An embedded server loses nothing",
        "python -m tests.campaigns.embedded --kills 200 --events 0 --seed 7",
        Lane.BUSY,
    ),
    Campaign(
        "embedded-directories",
        "An embedded store survives copies, restores, moves and deletions",
        "python -m tests.campaigns.embedded --kills 0 --events 60 --seed 7",
        Lane.BUSY,
    ),
]
