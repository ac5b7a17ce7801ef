"""``python -m tests.bench.outbox.release``: the relay's drain rate and idle queries beside the last release's.

Both versions use this tree's server, and the same rows. They take turns in the drain, whose ratio is the median of the
rounds' ratios. Then both idle concurrently. It takes four minutes, and exits with 1 if a ratio misses its limit.
"""

from __future__ import annotations

import argparse
import signal
import sys
import tempfile
from dataclasses import replace
from pathlib import Path
from statistics import median

from tests.bench.markdown import number, table
from tests.bench.outbox import measurements
from tests.bench.outbox.entrants import RELAYS, Entrant
from tests.compatibility.released.checkout import LATEST, LATEST_VERSION, checkout
from tests.support.databases import PostgreSQL

DRAIN_RATIO_MIN = 0.9
IDLE_RATIO_MAX = 1.2


def released(relay: Entrant) -> Entrant:
    """Return the same program with the last release's library."""
    return replace(relay, name=f"{relay.name} {LATEST_VERSION}", code=checkout(LATEST))


def compare_drain(relay: Entrant, database: PostgreSQL, options: argparse.Namespace) -> list[float]:
    """Return the messages per second of this tree and of the release, and their ratio."""
    rates: dict[Entrant, list[float]] = {relay: [], released(relay): []}
    for round_number in range(options.rounds):
        for entrant in reversed(rates) if round_number % 2 else rates:
            rates[entrant].append(measurements.drain(entrant, database, options.seconds, options.rows)[0])
            print(f"{entrant.name:30} {rates[entrant][-1]:9,.0f}/s", file=sys.stderr)
    ratio = median(ours / theirs for ours, theirs in zip(*rates.values(), strict=True))
    return [*map(median, rates.values()), ratio]


def compare_idle(seconds: float) -> dict[str, list[float]]:
    """Return by relay the statements per second of this tree and of the release, and their ratio."""
    rates = measurements.idle_queries([*RELAYS, *map(released, RELAYS)], seconds)
    pairs = {relay.name: (rates[relay.name], rates[released(relay).name]) for relay in RELAYS}
    return {name: [ours, theirs, ours / theirs] for name, (ours, theirs) in pairs.items()}


def main() -> int:
    """Measure and print the table."""
    parser = argparse.ArgumentParser(prog="python -m tests.bench.outbox.release", description=__doc__)
    parser.add_argument("--rounds", type=int, default=10, help="runs of the drain, each of which varies by a fifth")
    parser.add_argument("--seconds", type=float, default=2.0, help="the duration of one run of the drain")
    parser.add_argument("--rows", type=int, default=30_000, help="the backlog of one run of the drain")
    parser.add_argument("--idle-seconds", type=float, default=45.0, help="longer than the relay's periodic writes")
    parser.add_argument("--dir", type=Path, default="/var/tmp", help="the data directory; a disk, not a tmpfs")
    options = parser.parse_args()
    if PostgreSQL.program() is None:
        parser.error(f"PostgreSQL was not found: on Debian, install {PostgreSQL.PACKAGE}")
    tempfile.tempdir = str(options.dir.resolve())  # for the data of all servers

    with PostgreSQL(durable=True) as database:
        ours, theirs, ratio = compare_drain(RELAYS[0], database, options)
    figures = [number(ours), number(theirs), number(ratio, 2), f"at least {DRAIN_RATIO_MIN}"]
    lines = [[f"{RELAYS[0].name}, messages drained", *figures, _verdict(ratio >= DRAIN_RATIO_MIN)]]
    for name, (ours, theirs, ratio) in compare_idle(options.idle_seconds).items():
        figures = [number(ours, 2), number(theirs, 2), number(ratio, 2), f"at most {IDLE_RATIO_MAX}"]
        lines.append([f"{name}, idle queries", *figures, _verdict(ratio <= IDLE_RATIO_MAX)])
    print(table(["per second", "this tree", LATEST_VERSION, "ratio", "limit", ""], lines))
    return int(any(line[-1] == _verdict(False) for line in lines))


def _verdict(is_met: bool) -> str:
    return "met" if is_met else "MISSED"


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda signal_number, frame: sys.exit(128 + signal_number))  # ends the servers too
    sys.exit(main())
