"""The cost of a feature flag check: ``python -m tests.bench.flags``. Exits with 1 if it exceeds the target."""

from __future__ import annotations

import sys
import time
from collections.abc import Sequence

from recipes import Flag

TARGET_MICROSECONDS = 3.0
ROUNDS = 15


def microseconds(flag: Flag, ids: Sequence[str | int]) -> float:
    """Return the CPU time per check in the fastest round; slower rounds measure the machine's other load."""
    rounds = []
    for _ in range(ROUNDS):
        began = time.process_time()
        for user_id in ids:
            flag.enabled_for(user_id)
        rounds.append((time.process_time() - began) / len(ids) * 1e6)
    return min(rounds)


def main() -> int:
    """Measure checks that need the hash, on a flag with 1,000 exceptions."""
    flag = Flag(True, 10, [f"qa-{n}" for n in range(500)], [f"vip-{n}" for n in range(500)], salt="new_checkout")
    costs = {
        "integer IDs": microseconds(flag, range(100_000)),
        "string IDs": microseconds(flag, [f"user-{number:031d}" for number in range(100_000)]),
    }
    for name, cost in costs.items():
        print(f"Flag.enabled_for, {name}: {cost:.2f} microseconds (target: under {TARGET_MICROSECONDS:g})")
    return int(max(costs.values()) >= TARGET_MICROSECONDS)


if __name__ == "__main__":
    sys.exit(main())
