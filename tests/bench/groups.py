"""``python -m tests.bench.groups``: the throughput of a consumer group, compared with an earlier version.

The messages are published beforehand and the handlers do nothing, so this is what the group itself costs. ``--against``
takes a commit; its recipes run the same program on the same server, in turn with those of the working tree.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

from recipes import Client, Topic
from tests.bench.recipes import running
from tests.support.etcd import GenuineEtcd
from tests.support.processes import NodeProcess, ServerProcess

ROOT = Path(__file__).parents[2]
SHAPES = {"1 reader": (1, 1), "8 readers": (1, 8), "8 members": (8, 1)}
"""Members of the group, each with a connection of its own, and the tasks that read from each."""

PUBLISHERS = 64


async def publish(endpoint: str, topic: str, messages: int) -> None:
    """Fill a topic with messages of 100 bytes without keys."""
    async with Client(endpoint, timeout=60) as client:
        numbers = iter(range(messages))
        target = Topic(client, topic, keep_messages=None)

        async def work() -> None:
            for number in numbers:
                await target.publish(f"{number:0100d}")

        await asyncio.gather(*(work() for _ in range(PUBLISHERS)))


def drain(code: Path, endpoint: str, topic: str, group: str, messages: int, shape: tuple[int, int]) -> float:
    """Handle all messages with the recipes under ``code``; return messages per second."""
    found = subprocess.run(
        [
            sys.executable,
            "-P",
            ROOT / "tests/bench/drain_group.py",
            endpoint,
            topic,
            group,
            *map(str, (messages, *shape)),
        ],
        env={**os.environ, "PYTHONPATH": str(code)},
        check=True,
        capture_output=True,
        text=True,
        timeout=600,
    )
    return messages / float(found.stdout)


def main() -> int:
    """Measure and print the table."""
    parser = argparse.ArgumentParser(prog="python -m tests.bench.groups", description=__doc__)
    parser.add_argument("--messages", type=int, default=20_000, help="messages handled in a run")
    parser.add_argument("--rounds", type=int, default=3, help="runs of everything")
    parser.add_argument("--against", metavar="COMMIT", help="compare with the recipes of this commit")
    parser.add_argument("--etcd", action="store_true", help="on genuine etcd instead of our node")
    parser.add_argument("--dir", default="/var/tmp", help="where the data lies; a disk, not a tmpfs")
    options = parser.parse_args()
    server: type[ServerProcess] = GenuineEtcd if options.etcd else NodeProcess
    found: dict[str, dict[str, list[float]]] = {shape: {} for shape in SHAPES}
    with tempfile.TemporaryDirectory(prefix="bench-") as directory, running(server, options.dir) as process:
        codes = {"this tree": ROOT}
        if options.against:
            codes[options.against] = Path(directory)
            archive = subprocess.run(["git", "archive", options.against], cwd=ROOT, check=True, capture_output=True)
            subprocess.run(["tar", "-x", "-C", directory], input=archive.stdout, check=True)
        asyncio.run(publish(process.endpoint, "bench", options.messages))
        for number in range(options.rounds):
            for name, shape in SHAPES.items():
                for code, path in codes.items():
                    group = f"{number}-{name}-{code}".replace(" ", "-")
                    rate = drain(path, process.endpoint, "bench", group, options.messages, shape)
                    found[name].setdefault(code, []).append(rate)
                    print(f"  {number + 1}, {name}, {code}: {rate:,.0f}", file=sys.stderr, flush=True)
    print(f"messages/s, medians of {options.rounds} runs of {options.messages:,} messages\n")
    print(f"{'':12}", *(f"{code:>12}" for code in codes), "       ratio" if options.against else "")
    for name, rates in found.items():
        medians = [statistics.median(rates[code]) for code in codes]
        ratio = f"{medians[0] / medians[1]:12.1f}" if options.against else ""
        print(f"{name:12}", *(f"{rate:12,.0f}" for rate in medians), ratio)
    return 0


if __name__ == "__main__":
    sys.exit(main())
