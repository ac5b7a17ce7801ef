"""Runs a cluster of real processes through many faults, and checks it after each. ``--kills`` sets their number.

Prints for each round what happened, how many writes were acknowledged, how many have an unknown outcome, and how long
after the fault the first write that began later was acknowledged.
"""

from __future__ import annotations

import argparse
import statistics
import sys
import time
from random import Random

from tests.campaigns.summary import print_summary
from tests.kvserver.integration.faults import NETWORK_FAULTS, PROCESS_FAULTS, Fault, kill_leader
from tests.kvserver.integration.trial import Trial


def rounds_of(kills: int, others: int, rng: Random) -> list[Fault]:
    """Return the faults in the order in which they happen."""
    rounds: list[Fault] = [kill_leader] * kills
    faults = [fault for fault in (*PROCESS_FAULTS, *NETWORK_FAULTS) if fault is not kill_leader]
    rounds += [faults[number % len(faults)] for number in range(others)]
    rng.shuffle(rounds)
    return rounds


def main() -> int:
    """Run."""
    parser = argparse.ArgumentParser(prog="python -m tests.kvserver.integration", description=__doc__.split("\n")[0])
    parser.add_argument("--kills", type=int, default=50, help="how often the leader is killed")
    parser.add_argument("--others", type=int, default=0, help="other faults in between")
    parser.add_argument("--size", type=int, default=3, help="members")
    parser.add_argument("--writers", type=int, default=6)
    parser.add_argument("--writes", type=int, default=300, help="acknowledged before and after each fault")
    parser.add_argument("--seed", type=int, default=int(time.time()) % 100_000, help="printed, for another run like it")
    options = parser.parse_args()
    print(f"seed {options.seed}", flush=True)
    acknowledged = unknown = 0
    resumed: list[float] = []
    with Trial(options.size, network=bool(options.others), seed=options.seed) as trial:
        for number, fault in enumerate(rounds_of(options.kills, options.others, trial.rng), 1):
            trial.load(writers=options.writers)
            trial.wait_for_writes(options.writes)
            began = fault(trial)
            trial.wait_for_writes(options.writes, since=time.monotonic())
            verdict = trial.judge()
            acknowledged += verdict.acknowledged
            unknown += verdict.unknown
            seconds = verdict.resumed_after(began)
            if fault is kill_leader:
                resumed.append(seconds)
            print(
                f"round {number:3}  {fault.__name__:<20} {verdict.acknowledged:6} acknowledged  {verdict.unknown:3} "
                f"unknown  revision {verdict.revision:7}  first new write after {seconds:5.2f} s  all there",
                flush=True,
            )
        gaps = min(watcher.resumptions for watcher in trial.watchers)
    print(f"{unknown} writes of unknown outcome, watchers resumed at least {gaps} times")
    summary = f"{acknowledged:,} acknowledged writes, none lost"
    if resumed:
        summary += f"; writes resumed after {statistics.median(resumed):.2f} s (median), at worst {max(resumed):.2f} s"
    print_summary(summary)
    return 0


if __name__ == "__main__":
    sys.exit(main())
