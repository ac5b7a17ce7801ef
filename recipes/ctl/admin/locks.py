"""``locks`` and ``elections``: list holders and waiters.

Locks and elections have the same key layout, so both commands list both, with different labels.
"""

from __future__ import annotations

from kvserver.system.textfile import readable
from recipes.client.client import Client
from recipes.client.txn import CreateRevision, Delete
from recipes.client.types import Json
from recipes.ctl.core.application import connected, one_name, show
from recipes.ctl.core.exit_codes import EXIT_ERROR, CommandError
from recipes.ctl.core.invocation import Invocation
from recipes.inventory.locks import queues

Record = dict[str, Json]


def locks(invocation: Invocation) -> None:
    """Print holders and waiters."""
    _run(invocation, "lock", "holds", "waits", "owner")


def elections(invocation: Invocation) -> None:
    """Print leaders and candidates."""
    _run(invocation, "election", "leads", "stands", "value")


def release(invocation: Invocation) -> None:
    """Print a lock's holder and delete its key. The lease is not revoked: other keys may be attached to it."""
    name = one_name(invocation, "lock")
    if name is None:  # treat "release" as an ordinary prefix
        invocation.eprint("to release a lock, specify its name: kvctl locks release NAME")
        invocation.words.append("release")
        locks(invocation)
        return
    token = invocation.flags.number("token")

    async def free(client: Client) -> None:
        found = {queue.name: queue.contenders for queue in await queues(client, f"{name}/")}
        if name not in found:
            hint = f"locks under it: {', '.join(found)}" if found else "check kvctl locks and --namespace"
            raise CommandError(EXIT_ERROR, f"lock {name} is not held; {hint}")
        holder = found[name][0]
        invocation.line(readable(f"{name} is held by {holder.value or holder.key} (token {holder.token})"))
        invocation.stdout.flush()
        wanted = token or holder.token
        if not (await client.txn(when=[CreateRevision(holder.key) == wanted], then=[Delete(holder.key)])).succeeded:
            raise CommandError(EXIT_ERROR, f"lock {name} is not held with token {wanted}; nothing was released")
        invocation.line("released")

    connected(invocation, free)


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
