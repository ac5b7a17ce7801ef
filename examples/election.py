"""Leader election: one candidate leads, and a standby takes over when it resigns.

    python -m examples.election

It prints::

    leader: none
    leader: 10.0.0.1
    leader: 10.0.0.1 (busy)
    leader: 10.0.0.2
"""

from __future__ import annotations

import asyncio

from examples.running import run
from recipes import Client, Election


async def main(kv: Client) -> None:
    """Elect a leader, update its published value, and fail over."""
    election = Election(kv, "examples/election", ttl=10)

    async def show() -> None:
        leader = await election.leader()  # observe() streams the changes instead
        print("leader:", leader.text if leader else "none")

    await show()
    async with election.lead("10.0.0.1") as leadership:
        standby = asyncio.create_task(election.campaign("10.0.0.2"))
        await show()
        await leadership.proclaim("10.0.0.1 (busy)")
        await show()

    successor = await standby
    await show()
    await successor.resign()


if __name__ == "__main__":
    run(main)
