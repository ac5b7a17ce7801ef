"""``locks`` and ``elections``: who holds, who waits.

What tells a lock from an election is only what people call it, so each command shows both, with its own words.
"""

from __future__ import annotations

from recipes.client.types import Json
from recipes.ctl.core.application import connected, one_name, show
from recipes.ctl.core.invocation import Invocation
from recipes.inventory.locks import queues

Record = dict[str, Json]


def locks(invocation: Invocation) -> None:
    """Print holders and waiters."""
    _run(invocation, "lock", "holds", "waits", "owner")


def elections(invocation: Invocation) -> None:
    """Print leaders and candidates."""
    _run(invocation, "election", "leads", "stands", "value")


def _run(invocation: Invocation, what: str, first: str, others: str, value: str) -> None:
    prefix = one_name(invocation, "prefix") or ""
    records: list[Record] = [
        {
            what: queue.name,
            "state": others if place else first,
            value: contender.value,
            "token": contender.token,
            "seconds_left": contender.life.left,
            "key": contender.key,
        }
        for queue in connected(invocation, lambda client: queues(client, prefix))
        for place, contender in enumerate(queue.contenders)
    ]
    show(invocation, records, (what, "state", value, "token", "seconds_left"))
