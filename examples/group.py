"""Group membership: a live list of members, with join and leave notifications.

    python -m examples.group

It prints::

    members: ada (4 cores)
    bob joined
    bob left
"""

from __future__ import annotations

from examples.running import run
from recipes import Client, Group


async def main(kv: Client) -> None:
    """Watch a group while bob joins and leaves."""
    group = Group(kv, "examples")
    async with group.join("ada", data="4 cores"), group.view() as view, view.changes() as changes:
        print("members:", ", ".join(f"{member.id} ({member.data})" for member in view.members))
        async with group.join("bob"):
            change = await changes.next()
            print(change.member.id, change.kind)
        change = await changes.next()
        print(change.member.id, change.kind)


if __name__ == "__main__":
    run(main)
