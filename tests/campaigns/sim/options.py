"""How much of everything happens in a run, drawn from its seed."""

from __future__ import annotations

from dataclasses import dataclass, field
from random import Random


@dataclass(frozen=True, slots=True)
class NetworkOptions:
    """The links between members; delays in seconds, the rest are chances for each packet."""

    delay_min: float = 0.0005
    delay_max: float = 0.01
    loss: float = 0.0
    duplication: float = 0.0
    replay: float = 0.0
    """That an old packet comes again, perhaps one of an earlier life of its sender."""
    reorder: bool = False
    """Whether messages travel one by one, and may so overtake each other."""
    encoded: bool = False
    """Whether they travel as the bytes that go over the wire, not as the objects that they are."""


@dataclass(frozen=True, slots=True)
class Options:
    """A run. Faults are given as how often they strike in a minute."""

    members: int = 3
    seconds: float = 48.0
    """The storm's length; the calm after it comes on top."""
    clients: int = 4
    watchers: int = 3
    holders: int = 2
    think_seconds: float = 0.3
    """How long a client waits between two calls, at most."""
    heartbeat_ms: int = 100
    """Also a member's tick; elections take a second in any case."""
    snapshot_count: int = 100
    catchup_entries: int = 50
    pre_vote: bool = True
    network: NetworkOptions = field(default_factory=NetworkOptions)
    kills: float = 0.0
    power_losses: float = 0.0
    blackouts: float = 0.0
    """All members lose power at once."""
    pauses: float = 0.0
    partitions: float = 0.0
    slow_disks: float = 0.0
    disk_errors: float = 0.0
    full_disks: float = 0.0
    flips: float = 0.0
    """Of one bit on the disk of a member that is down."""
    rollbacks: float = 0.0
    clones: float = 0.0
    clock_rates: float = 0.0
    clock_jumps: float = 0.0
    backlogs: float = 0.0
    """That clients queue for their TLS handshakes at a member."""
    compactions: float = 4.0
    snapshots: float = 2.0
    transfers: float = 0.0
    memberships: float = 0.0
    """That a member is replaced."""
    sizes: float = 0.0
    """That one comes or goes."""
    double_resizes: float = 0.0
    """That two come or go in quick succession. Members then also lose power just after writing several changes."""
    citizens: int = 0
    """Users whose rights change; with any, authentication is enabled."""
    small_slices: bool = False
    """Whether every txn, range and revoke takes many steps, as very large ones do."""
    small_budgets: bool = False
    """Whether members have small and unequal budgets, which a producer fills again and again."""

    @classmethod
    def draw(cls, rng: Random) -> Options:
        """Draw a run: of all faults a few, some of them often."""

        def often(*rates: float) -> float:
            return rng.choice((0.0, *rates))

        return cls(
            members=rng.choice((1, 3, 3, 3, 3, 3, 5)),
            clients=rng.choice((2, 4, 6)),
            watchers=rng.choice((2, 4)),
            think_seconds=rng.choice((0.2, 0.5, 1.5)),
            heartbeat_ms=rng.choice((100, 200, 200)),
            snapshot_count=rng.choice((20, 100, 400)),
            catchup_entries=rng.choice((0, 10, 100)),
            pre_vote=rng.random() < 0.8,
            network=NetworkOptions(
                delay_max=rng.choice((0.002, 0.01, 0.05, 0.3)),
                loss=rng.choice((0.0, 0.01, 0.05, 0.2)),
                duplication=rng.choice((0.0, 0.02, 0.2)),
                replay=rng.choice((0.0, 0.0, 0.02)),
                reorder=rng.random() < 0.5,
                encoded=rng.random() < 0.3,
            ),
            kills=often(2, 6),
            power_losses=often(2, 6),
            blackouts=often(0, 1, 3),
            pauses=often(2, 6),
            partitions=often(4, 10),
            slow_disks=often(2, 6),
            disk_errors=often(0, 2),
            full_disks=often(0, 2),
            flips=often(0, 0, 3),
            clock_rates=often(0, 4),
            clock_jumps=often(0, 0, 4),
            compactions=rng.choice((2, 10)),
            snapshots=rng.choice((1, 6)),
            transfers=often(2, 6),
            memberships=often(0, 3),
            sizes=often(0, 0, 6),
            citizens=rng.choice((0, 0, 2)),
            small_slices=rng.random() < 0.25,
            small_budgets=rng.random() < 0.3,
            rollbacks=often(0, 4),
            clones=often(0, 2),
            double_resizes=often(0, 6),
            backlogs=often(4, 10),
        )
