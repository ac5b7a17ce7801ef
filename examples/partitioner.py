"""Partition assignment: when a second worker joins, half of the partitions move to it.

    python -m examples.partitioner

It prints::

    ada owns partitions 0, 1, 2, 3
    ada releases partition 2
    ada releases partition 3
    bob owns partitions 2, 3
"""

from __future__ import annotations

from examples.running import run
from recipes import Client, Partitioner


async def main(kv: Client) -> None:
    """Start one worker, then rebalance with a second."""
    async with Partitioner(kv, "examples", partitions=4, owner="ada") as ada:
        partitions = sorted(
            [await ada.next() for _ in range(4)], key=lambda partition: partition.number
        )
        print("ada owns partitions", ", ".join(map(str, ada.owned)))

        async with Partitioner(kv, "examples", partitions=4, owner="bob") as bob:
            for partition in partitions[2:]:
                await partition.revoked.wait()  # finish in-flight work, then release
                print(f"ada releases partition {partition.number}")
                await partition.release()
            for _ in range(2):
                await bob.next()
            print("bob owns partitions", ", ".join(map(str, bob.owned)))


if __name__ == "__main__":
    run(main)
