"""``python -m tests.bench.releases``: groups, tasks, locks and publishes beside the last two releases.

Each version runs its own server and its own library, with the commands of :mod:`tests.bench.peers`. The versions take
turns, and a ratio is the median of the rounds' ratios. A round of all rows takes about two minutes.
"""

from __future__ import annotations

import argparse
import signal
import sys
import tempfile
from pathlib import Path
from statistics import median

from tests.bench.markdown import Line, number, table
from tests.bench.peers.entrants import ENTRANTS, KVSERVER, Entrant, Product, client
from tests.bench.peers.race import Result, Track
from tests.compatibility.released.checkout import LATEST, RELEASES, ROOT, checkout

BACKLOG = 80_000
GROUP_SECONDS = 2.5
"""Longer than a worker's run, because a group begins by filling its buffers."""


def _group(app: str, service: str) -> Entrant:
    command = f"kvctl serve {app}:{service}"
    return Entrant(Product(app, "kvserver", BACKLOG), command, processes=1, seconds=GROUP_SECONDS)


ROWS = {
    "group, async handler": _group("on_groups", "asynchronous"),
    "group, async handler, ten keys": _group("on_keyed_groups", "asynchronous"),
    "group, plain handler": _group("on_groups", "plain"),
    "group, plain handler, ten keys": _group("on_keyed_groups", "plain"),
    "empty tasks, two workers": ENTRANTS["empty"],
    "enqueue": ENTRANTS["enqueue"],
    "lock": ENTRANTS["lock"],
    "publish": client(KVSERVER, "publish"),
}


def compare(entrant: Entrant, tracks: list[Track], rounds: int) -> list[list[Result]]:
    """Run an entrant on each version in turn, and return the results by version."""
    results: dict[Track, list[Result]] = {track: [] for track in tracks}
    for round_number in range(rounds):
        for track in reversed(tracks) if round_number % 2 else tracks:
            results[track].append(track.run(entrant))
    return list(results.values())


def lines(row: str, versions: list[str], results: list[list[Result]]) -> list[Line]:
    """Return a line for each version, with the first version's rate relative to that one's."""
    found: list[Line] = []
    for version, runs in zip(versions, results, strict=True):
        ratio = median(ours.rate / theirs.rate for ours, theirs in zip(results[0], runs, strict=True))
        client_cpu = median(1e6 * run.client_cores / run.rate for run in runs)
        server_cpu = median(1e6 * run.server_cores / run.rate for run in runs)
        rate = median(run.rate for run in runs)
        found.append([row, version, number(rate), number(ratio, 2), number(client_cpu), number(server_cpu)])
    return found


def main() -> None:
    """Measure and print the table."""
    parser = argparse.ArgumentParser(prog="python -m tests.bench.releases", description=__doc__)
    parser.add_argument("--rounds", type=int, default=5, help="runs of each row on each version")
    parser.add_argument("--only", nargs="+", metavar="WORDS", default=[""], help="rows whose name has one of these")
    last_two = (LATEST, RELEASES[RELEASES.index(LATEST) - 1])
    parser.add_argument("--against", nargs="+", metavar="COMMIT", default=last_two, help="the other versions")
    parser.add_argument("--dir", type=Path, default="/var/tmp", help="the data directory; a disk, not a tmpfs")
    options = parser.parse_args()
    rows = [row for row in ROWS if any(words in row for words in options.only)]
    if not rows:
        parser.error("--only matches none of the rows:\n" + "\n".join(ROWS))
    found: list[Line] = []
    with tempfile.TemporaryDirectory(prefix="bench-", dir=options.dir.resolve()) as directory:
        tracks = [Track(Path(directory), code) for code in (ROOT, *map(checkout, options.against))]
        for row in rows:
            results = compare(ROWS[row], tracks, options.rounds)
            print(f"{row}:", *([round(run.rate) for run in runs] for runs in results), file=sys.stderr)
            found += lines(row, ["this tree", *options.against], results)
    print(table(["", "version", "per second", "this tree's ratio", "library's CPU (µs)", "server's CPU (µs)"], found))


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda signal_number, frame: sys.exit(128 + signal_number))  # ends the servers too
    main()
