"""``python -m tests.bench.peers``, ``make bench NAME=peers``: the table of the speed page. About a minute per round."""

from __future__ import annotations

import argparse
import json
import signal
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

from tests.bench import redis_server, report
from tests.bench.__main__ import FAILURES
from tests.bench.peers.entrants import ENTRANTS
from tests.bench.peers.options import parse_options
from tests.bench.peers.race import Result, Track
from tests.bench.peers.tables import cores, tables
from tests.tools.bench_pages import pages

LIBRARIES = ("redis", "hiredis", "dramatiq", "celery", "huey")


def main(arguments: Sequence[str] | None = None) -> int:
    """Measure and print the tables; return 1 if a run failed."""
    parser = argparse.ArgumentParser(prog="python -m tests.bench.peers", description="tasks and locks beside peers")
    options = parse_options(parser, arguments, rounds=5, json="bench-peers.json")
    names = [name for name in ENTRANTS if any(words.lower() in name.lower() for words in options.only or [""])]
    if not names:
        parser.error("--only matches none of the entrants:\n" + "\n".join(ENTRANTS))
    if missing := redis_server.missing(*LIBRARIES):
        print("The comparison with peers is left out.", *missing, sep="\n  ", file=sys.stderr)
        return int(options.write)
    began = time.monotonic()
    results: dict[str, list[Result]] = {}
    code = 0
    with tempfile.TemporaryDirectory(prefix="bench-", dir=options.dir.resolve()) as directory:
        facts = report.machine_facts(Path(directory)) | {"others": redis_server.versions(*LIBRARIES)}
        run = {"environment": facts, "rounds": 0, "peers": results}
        track = Track(Path(directory))
        for number in range(options.rounds):
            for name in reversed(names) if number % 2 else names:
                try:
                    result = track.run(ENTRANTS[name])
                except FAILURES as error:
                    print(f"FAILED: {name}: {error}", file=sys.stderr)
                    code = 1
                    continue
                results.setdefault(name, []).append(result)
                elapsed = time.monotonic() - began
                print(f"{elapsed:4.0f} s  {name}: {result.rate:,.0f}/s, {cores(result)} cores", file=sys.stderr)
            run["rounds"] = number + 1
            # Save after every round, so that an interrupted run keeps its completed rounds.
            options.json.write_text(json.dumps(run, indent=1))
    found = tables(run)
    print(found["peer-machine"], found["peers"], found["last-release"], sep="\n\n")
    return pages.main([str(options.json)]) if options.write and not code else code


if __name__ == "__main__":
    # Turn SIGTERM into a normal exit, so that the cleanup code stops the child processes.
    signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(128 + number))
    sys.exit(main())
